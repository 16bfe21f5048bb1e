CREATE TABLE accounts (owner text PRIMARY KEY, balance int NOT NULL);
CREATE TABLE charges (id bigserial PRIMARY KEY, reference text NOT NULL, owner text NOT NULL, amount int NOT NULL);
INSERT INTO accounts SELECT 'customer-' || n, 10000 FROM generate_series(0, 99) n;
