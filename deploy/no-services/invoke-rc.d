#!/bin/sh
# Stands in for Debian's program while deploy/packages installs, and answers as it does when the policy forbids all actions.
case " $* " in
    *" --query "* | *" --disclose-deny "*) exit 101 ;;
    *" status "*) exit 4 ;;
esac
