#!/bin/sh
# The machines' `ssh`. The test runs the command on the other machine, and then deletes the request.
# usage: ssh USER@ADDRESS COMMAND
set -eu
echo "$*" > /mnt/shared/ssh.new
mv /mnt/shared/ssh.new /mnt/shared/ssh
while [ -e /mnt/shared/ssh ]; do sleep 0.2; done
