# A Kubernetes cluster of one node. Kubernetes and etcd are mounted at /opt/kubernetes.
FROM debian:trixie-slim
RUN apt-get update && apt-get install --yes --no-install-recommends \
    containerd containernetworking-plugins iptables iproute2 openssl && rm -rf /var/lib/apt/lists/*
COPY boot /usr/local/sbin/
ENV PATH=$PATH:/opt/kubernetes/bin KUBECONFIG=/etc/kubernetes/kubeconfig
VOLUME /var/lib/containerd /var/lib/kubelet
ENTRYPOINT ["boot"]
