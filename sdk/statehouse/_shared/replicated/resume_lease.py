"""The lease that the code of the inbox, or of a fork, holds while it continues a thread.

A claim would refuse a node that writes to the thread's agent through a client of its own. An
ordinary lease would let an application that runs its turns under a claim act at the same time. So
this lease refuses no writer, but it and the agent's claim are never held together.
"""

from typing import Final

RESUME_LEASE: Final = ".statehouse/resume"

EXCLUDED_BY: Final = {RESUME_LEASE: "", "": RESUME_LEASE}
"""For a lease's name, the other lease that must be free. A claim has the empty name."""
