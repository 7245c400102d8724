# A lab host: a fresh Debian installation with systemd, sshd and Python, and without the kit.
ARG DEBIAN=trixie
FROM debian:${DEBIAN}-slim

# Restore Debian's defaults, which Docker's image changes: start services on installation and keep documentation.
RUN apt-get update \
 && DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends \
      ca-certificates dbus e2fsprogs iproute2 openssh-server python3 sudo systemd systemd-sysv \
 && apt-get clean \
 && rm -rf /var/lib/apt/lists/* /usr/sbin/policy-rc.d /etc/apt/apt.conf.d/docker-* /etc/dpkg/dpkg.cfg.d/docker*

# The administrator logs in with an SSH key. The host key and machine ID are generated at first boot.
RUN useradd --create-home --shell /bin/bash admin \
 && install -d -m 0700 -o admin -g admin /home/admin/.ssh \
 && echo 'admin ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/admin \
 && chmod 0440 /etc/sudoers.d/admin \
 && printf '%s\n' 'HostKey /etc/ssh/ssh_host_ed25519_key' 'PasswordAuthentication no' 'PermitRootLogin no' \
      >/etc/ssh/sshd_config.d/lab.conf \
 && rm -f /etc/ssh/ssh_host_* /var/lib/dbus/machine-id \
 && : >/etc/machine-id

COPY labinit /usr/local/sbin/labinit
STOPSIGNAL SIGRTMIN+3
ENTRYPOINT ["/usr/local/sbin/labinit"]
