"""The same order on raytx and on the systems that it is compared with."""
