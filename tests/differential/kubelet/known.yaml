# Accepted differences of the part kubelet. See Known in ../difference.py.
