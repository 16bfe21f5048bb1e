"""What each edition refuses. Like `lending`, this folder is part of `raytx-web` too."""
