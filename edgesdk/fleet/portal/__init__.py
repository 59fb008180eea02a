"""The portal: a website for selecting cameras, running programs and downloading results."""
