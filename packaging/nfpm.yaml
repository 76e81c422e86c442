# The .deb and the .rpm (https://nfpm.goreleaser.com). eagle_packaging/packages.py sets the variables,
# and runs nFPM in a directory that holds the sources named here.
name: eagle-node
version: ${VERSION}
version_schema: none
arch: ${ARCH}
maintainer: ${MAINTAINER}
license: Apache-2.0
section: net
priority: optional
description: |-
  P2P mirror for container images
  Container runtimes on this host pull through it, unchanged. The registry sends
  each layer once, whatever the number of hosts; the hosts pass the bytes on to
  each other while they are still arriving.

contents:
  - {src: program, dst: /usr/lib/eagle-node, type: tree}
  - {src: ../lib/eagle-node/eagle-node, dst: /usr/bin/eagle-node, type: symlink}
  - {src: doc, dst: /usr/share/doc/eagle-node, type: tree}
  # dpkg would ask about an edited conffile, so postinst makes the file. rpm never asks.
  - {src: debian/config.toml, dst: /usr/share/eagle-node/config.toml, packager: deb}
  - {src: debian/config.toml, dst: /etc/eagle-node/config.toml, type: config|noreplace, packager: rpm}
  - {src: debian/eagle-node.s*, dst: /lib/systemd/system/, packager: deb}
  - {src: debian/eagle-node.s*, dst: /usr/lib/systemd/system/, packager: rpm}
  - {src: helpers/man, dst: /usr/share/man/man1/eagle-node.1.gz}
  - {src: helpers/bash, dst: /usr/share/bash-completion/completions/eagle-node}
  - {src: helpers/fish, dst: /usr/share/fish/vendor_completions.d/eagle-node.fish}
  - {src: helpers/zsh, dst: /usr/share/zsh/vendor-completions/_eagle-node, packager: deb}
  - {src: helpers/zsh, dst: /usr/share/zsh/site-functions/_eagle-node, packager: rpm}

overrides:
  deb:
    depends: ["libc6 (>= ${GLIBC})", zlib1g, adduser, ca-certificates]
    suggests: [containerd | docker.io | podman]
    scripts: {postinstall: debian/postinst, preremove: debian/prerm, postremove: debian/postrm}
  rpm:
    depends: ["glibc >= ${GLIBC}", "libz.so.1()(64bit)", /usr/sbin/useradd, ca-certificates]
    scripts: {postinstall: rpm/post, preremove: rpm/preun, postremove: rpm/postun}

rpm:
  buildhost: reproducible
