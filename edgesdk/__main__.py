"""``python -m edgesdk``: the same as the ``edgesdk`` command."""

import os
import sys

from edgesdk.cli.entry import main

if __name__ == "__main__":
    # Unlike the console script, `-m` puts the working directory first in the import path.
    if sys.path[:1] == [os.getcwd()]:
        del sys.path[0]
    main()
