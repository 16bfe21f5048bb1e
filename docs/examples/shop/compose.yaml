x-shop: &shop
  build: {context: ., args: [RAYTX_REPOSITORY]}
  environment: [DATABASE_URL, RAYTX_DATA, PROVIDER_URL]
  restart: unless-stopped
  stop_grace_period: 60s
  healthcheck:
    test: curl --fail --silent http://$$(hostname):7400/ready
    interval: 2s
    start_period: 2m

services:
  shop-a: {<<: *shop, ports: ["8001:8000"]}
  shop-b: {<<: *shop, ports: ["8002:8000"]}
