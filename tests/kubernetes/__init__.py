"""The Helm chart and the packaged image in a real cluster: ``make test-kubernetes``.

The cluster is made of namespaces on this machine: etcd, API server, controller manager, scheduler,
CoreDNS, two registries, and hosts with a real kubelet and containerd 2. A running pod proves
nothing, because containerd falls back silently. So the tests count the bytes that registries send.

tools        installs the programs, or says why this machine cannot run the suite
cluster      the control plane, the registries and the hosts; ``host.sh`` is one host
release      the chart in that cluster, and pods that pull
test_chart   the tests
"""
