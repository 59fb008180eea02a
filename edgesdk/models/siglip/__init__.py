"""SigLIP 2, the model with which a search compares descriptions and crops of objects."""
