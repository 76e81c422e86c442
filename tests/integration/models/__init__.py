"""Real clients of models, through real nodes."""
