CREATE TABLE shipments (id serial PRIMARY KEY, reference text NOT NULL, country text NOT NULL);
CREATE TABLE parcels (id serial PRIMARY KEY, shipment int NOT NULL REFERENCES shipments, sku text NOT NULL, count int NOT NULL);
