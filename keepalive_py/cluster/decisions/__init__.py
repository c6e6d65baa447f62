"""What a node does about the state of its cluster, apart from etcd, files and the clock. Pure."""
