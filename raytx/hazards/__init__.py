"""The mistakes that raytx refuses. Like `lending`, this folder is part of `raytx-web` too."""
