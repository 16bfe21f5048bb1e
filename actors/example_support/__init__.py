"""The models and the accounting that both example apps, the shop and the bank, build on."""
