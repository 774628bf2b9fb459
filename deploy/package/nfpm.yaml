# The Debian and RPM packages. `cargo xtask package` sets the variables, and runs nFPM in a
# directory in which `files` has the contents of the archive.
name: warren
version: ${VERSION}
arch: ${ARCHITECTURE}
section: net
priority: optional
maintainer: Warren project
license: Apache-2.0
description: |-
  replicated message broker for AMQP, MQTT and STOMP
  Warren works with RabbitMQ's clients, tools and files.
contents:
  - src: files/bin/warren
    dst: /usr/bin/warren
  - src: files/share/bash-completion/completions/warren
    dst: /usr/share/bash-completion/completions/warren
  - src: files/share/man/man1/*
    dst: /usr/share/man/man1/
  - src: files/share/doc/warren
    dst: /usr/share/doc/warren
    type: tree
  # /etc/warren has no entry, because RPM would reset its group and mode at each upgrade.
  - src: files/share/doc/warren/warren.toml
    dst: /etc/warren/warren.toml
    type: config|noreplace
  - src: files/share/doc/warren/warren.service
    dst: /lib/systemd/system/warren.service
    packager: deb
  - src: files/share/doc/warren/warren.service
    dst: /usr/lib/systemd/system/warren.service
    packager: rpm
scripts:
  postinstall: postinst
  preremove: prerm
# The variables below are empty for a static binary.
overrides:
  deb:
    depends: [passwd, "${DEB_LIBRARIES}"]
  rpm:
    depends: [/bin/sh, coreutils, /usr/sbin/useradd, "${RPM_LIBC}", "${RPM_LIBGCC}"]
rpm:
  # The default is the machine's name, which would make the package differ between machines.
  buildhost: localhost
