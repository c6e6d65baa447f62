// SPDX-License-Identifier: Apache-2.0
/* Gives applications on a real server the client's address and port from the TCP option of a FULLNAT balancer.
 * Replaces the kernel module toa: accept() and getpeername() return the client.
 *
 * When a connection is established, the option is searched in the segment that created the socket: the ACK of
 * the handshake, or the first data if the listener waits for data (TCP_DEFER_ACCEPT). Then in the SYN, which
 * the kernel keeps for listeners with TCP_SAVE_SYN.
 *
 * Only networks in `trusted` are believed: a client that reaches the server directly could send any address.
 * Nobody is believed who names a loopback address, because applications give such clients special rights. */
#include "toa.h"

#define SOL_TCP 6
#define TCP_SAVE_SYN 27
#define AF_INET 2
enum { MAX_HEADER = TCP_HEADER + MAX_OPTIONS };

/* The order of the counters is that of READ_COUNTERS in client_address/ebpf/counters.py. */
enum { FROM_SEGMENT, FROM_SYN, WITHOUT_OPTION, NOT_TRUSTED, ANSWERED, COUNTER_COUNT };

struct client {
	struct address address;
	__be16 port;
	__u8 version, padding;
};
struct network {
	__u32 prefix_length;
	struct address address;
};
struct settings {
	__u8 kinds[4]; /* of the option; 0: unused */
};
struct scratch { /* the header is at the start, so an offset in it is an offset in the segment */
	__u8 header[64];
	struct client client;
	__u32 position;
};

MAP(clients, BPF_MAP_TYPE_SK_STORAGE, 4, sizeof(struct client), 0, BPF_F_NO_PREALLOC);
MAP(trusted, BPF_MAP_TYPE_LPM_TRIE, sizeof(struct network), 4, 1024, BPF_F_NO_PREALLOC);
MAP(settings, BPF_MAP_TYPE_ARRAY, 4, sizeof(struct settings), 1);
MAP(scratch, BPF_MAP_TYPE_PERCPU_ARRAY, 4, 128, 1);
MAP(counters, BPF_MAP_TYPE_PERCPU_ARRAY, 4, 8, COUNTER_COUNT);

/* Reads the option from the TCP header in `scratch`. Returns whether it is there. */
INLINE bool find_client(struct scratch *scratch, __u32 length, const struct settings *settings)
{
	__u32 position = TCP_HEADER;
	struct client *client = &scratch->client;
	client->version = 0;
	for (int i = 0; i < MAX_OPTIONS; i++) {
		FORGET_VALUE(position, &scratch->position);
		if (position > MAX_HEADER - LENGTH_V4 || position + LENGTH_V4 > length) break;
		const __u8 *option = (__u8 *)scratch + position;
		__u8 kind = option[0], size = option[1];
		if (kind == OPTION_END) break;
		if (kind == OPTION_NOP) {
			position++;
			continue;
		}
		if (size < 2) break;
		if (kind == settings->kinds[0] || kind == settings->kinds[1] || kind == settings->kinds[2] ||
		    kind == settings->kinds[3]) {
			if (size == LENGTH_V4) client->version = 4;
			if (size == LENGTH_V6 && position + LENGTH_V6 <= length) client->version = 6;
		}
		if (client->version) break;
		position += size;
	}
	if (!client->version) return false;
	position = scratch->position & 63;
	__builtin_memcpy(&client->port, (__u8 *)scratch + position + 2, 2);
	if (client->version == 6) {
		__builtin_memcpy(&client->address, (__u8 *)scratch + position + 4, 16);
	} else {
		__u32 ipv4;
		__builtin_memcpy(&ipv4, (__u8 *)scratch + position + 4, 4);
		map_ipv4(&client->address, ipv4);
	}
	return true;
}

INLINE bool is_trusted(struct bpf_sock_ops *ops)
{
	__u32 ipv4 = READ(ops->remote_ip4);
	struct network peer = { 128,
				{ { READ(ops->remote_ip6[0]), READ(ops->remote_ip6[1]), READ(ops->remote_ip6[2]),
				    READ(ops->remote_ip6[3]) } } };
	if (ops->family == AF_INET) map_ipv4(&peer.address, ipv4);
	return map_lookup(&trusted, &peer);
}

INLINE bool is_loopback(const struct address *address)
{
	if (address->word[0] || address->word[1]) return false;
	if (!address->word[2]) return address->word[3] == __builtin_bswap32(1);
	return address->word[2] == __builtin_bswap32(0xffff) && (address->word[3] & 0xff) == 127;
}

/* Copies the TCP header of the segment, and returns its length. */
INLINE __u32 copy_header(struct bpf_sock_ops *ops, __u8 *to)
{
	__u8 *from = (void *)(long)ops->skb_data, *end = (void *)(long)ops->skb_data_end;
	if (from + TCP_HEADER > end) return 0;
	__u32 length = (from[12] >> 4) * 4;
#pragma unroll
	for (int i = TCP_HEADER; i < MAX_HEADER; i += 2) { /* two bytes at a time: some CPUs need aligned reads */
		if (from + i + 2 > end) break;
		*(__u16 *)(to + i) = *(__u16 *)(from + i);
	}
	return length;
}

INLINE void on_established(struct bpf_sock_ops *ops)
{
	__u32 zero = 0, source = FROM_SEGMENT;
	struct settings *configured = map_lookup(&settings, &zero);
	struct scratch *own = map_lookup(&scratch, &zero);
	struct bpf_sock *socket = ops->sk;
	struct client *stored;
	if (!configured || !own || !socket) return;
	if (!is_trusted(ops)) return count(&counters, NOT_TRUSTED);
	if (!find_client(own, copy_header(ops, own->header), configured)) {
		long length = get_socket_option(ops, SOL_TCP, TCP_BPF_SYN, own->header, MAX_HEADER);
		if (length < TCP_HEADER || length > MAX_HEADER || !find_client(own, length, configured))
			return count(&counters, WITHOUT_OPTION);
		source = FROM_SYN;
	}
	if (is_loopback(&own->client.address)) return count(&counters, NOT_TRUSTED);
	stored = socket_storage(&clients, socket, 0, BPF_SK_STORAGE_GET_F_CREATE);
	if (!stored) return;
	*stored = own->client;
	count(&counters, source);
}

SEC("sockops") int toa_accept(struct bpf_sock_ops *ops)
{
	int on = 1;
	if (ops->op == BPF_SOCK_OPS_TCP_LISTEN_CB) set_socket_option(ops, SOL_TCP, TCP_SAVE_SYN, &on, sizeof on);
	if (ops->op == BPF_SOCK_OPS_PASSIVE_ESTABLISHED_CB) on_established(ops);
	return 1;
}

SEC("cgroup/getpeername4") int toa_peer4(struct bpf_sock_addr *answer)
{
	struct bpf_sock *socket = answer->sk;
	struct client *client = socket ? socket_storage(&clients, socket, 0, 0) : 0;
	if (!client || client->version != 4) return 1; /* an IPv6 address does not fit */
	answer->user_ip4 = client->address.word[3];
	answer->user_port = client->port;
	count(&counters, ANSWERED);
	return 1;
}

SEC("cgroup/getpeername6") int toa_peer6(struct bpf_sock_addr *answer)
{
	struct bpf_sock *socket = answer->sk;
	struct client *client = socket ? socket_storage(&clients, socket, 0, 0) : 0;
	if (!client) return 1;
	answer->user_ip6[0] = client->address.word[0];
	answer->user_ip6[1] = client->address.word[1];
	answer->user_ip6[2] = client->address.word[2];
	answer->user_ip6[3] = client->address.word[3];
	answer->user_port = client->port;
	count(&counters, ANSWERED);
	return 1;
}

char license_text[] SEC("license") = "Apache-2.0";
