"""The measurements behind the performance page, and behind `README.md` in this folder."""
