"""The durable data of a simulated cluster; begin with `storage`."""
