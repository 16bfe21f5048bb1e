FROM python:3.14
ARG RAYTX_REPOSITORY
RUN pip install fastapi uvicorn alembic \
    "raytx-slim[sqlalchemy,http] @ git+$RAYTX_REPOSITORY#subdirectory=slim"
WORKDIR /app
COPY . .
CMD exec ./start.sh $(hostname) 7400 8000
