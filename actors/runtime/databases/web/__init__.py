"""The runtime of a `WebService`, whose SQL runs in an existing web app."""
