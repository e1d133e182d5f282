"""The migrations of the email app's models."""
