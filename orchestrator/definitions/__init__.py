"""What users write: sagas, flows with their `Tx`, and the settings of a deployment."""
