CREATE TABLE items (sku text PRIMARY KEY, count int NOT NULL, price int NOT NULL);
CREATE TABLE moves (id serial PRIMARY KEY, reference text NOT NULL, sku text NOT NULL, count int NOT NULL);
INSERT INTO items SELECT 'item-' || n, 1000, 10 FROM generate_series(0, 99) n;
