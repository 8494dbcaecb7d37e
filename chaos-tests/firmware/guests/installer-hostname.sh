#!/bin/sh
# The installer's step "Configure the network", with reports on the serial port.
set -e
echo "installer: configuring the network" >/dev/ttyS0
netcfg
echo "installer: the hostname is <$(cat /etc/hostname)>" >/dev/ttyS0
