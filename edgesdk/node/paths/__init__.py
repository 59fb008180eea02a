"""Shows the owner where objects go: previews for the editor, and advice on saved lines."""
