// SPDX-License-Identifier: Apache-2.0
/* Inserts the client's address and port as a TCP option into packets for FULLNAT services. Runs on the balancer,
 * at the ingress of the interfaces that clients use, before IPVS.
 *
 * The option goes into the SYN, and into each segment that starts at the client's first byte and acknowledges
 * only the SYN of the server: the ACK of the handshake, the first data, and their repetitions. The server
 * creates its socket from one of these. The option is the first one, as in kernels with the FULLNAT patches:
 * behind an End of Option List it would not be read.
 *
 * Options of these kinds that the client sent are made unreadable in all segments. With out-of-order data a
 * client can make the server create its socket from any segment.
 *
 * The SYN and the ACK that the kernel's SYN proxy sends pass no ingress, and get the option at the egress, where
 * they have a local address already. The proxy sends its SYN while it handles the client's ACK, on the same CPU
 * and with the numbers of that ACK.
 *
 * Room is made at the end of the packet, and the data move. bpf_skb_adjust_room() would move the TCP header,
 * and the kernel would then complete an unfinished checksum (CHECKSUM_PARTIAL: veth, virtio) at the old place. */
#include "toa.h"
#include <linux/if_ether.h>
#include <linux/ip.h>
#include <linux/ipv6.h>
#include <linux/pkt_cls.h>
#include <linux/tcp.h>

enum {
	MAX_MOVED = 2048,
	MAX_OPTION_COUNT = 16, /* TCP stacks send at most 9, including NOPs */
	OBSOLETE_KIND = 11,    /* CC of RFC 1644: receivers skip it */
	IPV4_MORE_FRAGMENTS = 0x2000,
	IPV4_OFFSET = 0x1fff,
	MIN_MTU_V4 = 576,
	MIN_MTU_V6 = 1280,
};

/* The order of the counters is that of INSERT_COUNTERS in client_address/ebpf/counters.py. */
enum { IN_SYN, IN_ACK, IN_DATA, FORGED, NO_ROOM, REPLACED, FAILED, REFUSED, COUNTER_COUNT };

struct service {
	struct address vip;
	__be16 port; /* 0: all ports */
	__u16 padding;
};
struct flow {
	struct address client, vip;
	__be16 client_port, port;
};
struct handshake {
	__u32 seq; /* of the client's first byte */
	__u32 ack; /* what the first segment acknowledges, if ack_known */
	__u16 ack_known, has_sent_data;
};
struct client {
	struct address address;
	__be16 port, padding;
	__u32 seq, ack; /* of its last segment */
};
struct settings {
	__u8 kind4, kind6, has_syn_proxy, padding;
	__u32 mtu;
};
struct scratch {
	__u8 old[64], new[64];
	__u32 position, forged, complete;
	struct client last; /* that sent an ACK on this CPU */
	__u8 moved[MAX_MOVED];
};

/* Preallocated: without it an insertion can fail with ENOMEM while the map grows fast. */
MAP(services, BPF_MAP_TYPE_HASH, sizeof(struct service), 4, 16384);
MAP(flows, BPF_MAP_TYPE_LRU_HASH, sizeof(struct flow), sizeof(struct handshake), 65536);
MAP(proxied, BPF_MAP_TYPE_LRU_HASH, sizeof(struct flow), sizeof(struct client), 16384); /* by translated ends */
MAP(settings, BPF_MAP_TYPE_ARRAY, 4, sizeof(struct settings), 1);
MAP(scratch, BPF_MAP_TYPE_PERCPU_ARRAY, 4, sizeof(struct scratch), 1);
MAP(counters, BPF_MAP_TYPE_PERCPU_ARRAY, 4, 8, COUNTER_COUNT);

struct packet {
	struct flow flow;
	struct tcphdr tcp;
	__u32 ip_offset, tcp_offset, end;
	__u32 header_length; /* of TCP */
	__u8 version;
	bool is_fragment;
};

/* Returns whether the packet has a TCP header. */
INLINE bool read_ipv4(struct __sk_buff *skb, struct packet *packet)
{
	struct iphdr ip;
	if (skb_load_bytes(skb, packet->ip_offset, &ip, sizeof ip)) return false;
	if (ip.protocol != IPPROTO_TCP || ip.ihl < 5) return false;
	map_ipv4(&packet->flow.client, ip.saddr);
	map_ipv4(&packet->flow.vip, ip.daddr);
	packet->tcp_offset = packet->ip_offset + ip.ihl * 4;
	packet->end = packet->ip_offset + ntohs(ip.tot_len);
	packet->is_fragment = ip.frag_off & htons(IPV4_MORE_FRAGMENTS);
	return !(ip.frag_off & htons(IPV4_OFFSET));
}

/* The same for IPv6. Extension headers are followed, else a forged option could hide behind one. */
INLINE bool read_ipv6(struct __sk_buff *skb, struct packet *packet)
{
	struct ipv6hdr ip;
	if (skb_load_bytes(skb, packet->ip_offset, &ip, sizeof ip)) return false;
	__builtin_memcpy(&packet->flow.client, &ip.saddr, 16);
	__builtin_memcpy(&packet->flow.vip, &ip.daddr, 16);
	packet->tcp_offset = packet->ip_offset + sizeof ip;
	packet->end = packet->tcp_offset + ntohs(ip.payload_len);
	__u8 next = ip.nexthdr;
	for (int i = 0; i < 4 && next != IPPROTO_TCP; i++) {
		__u8 extension[4];
		if (next != IPPROTO_HOPOPTS && next != IPPROTO_DSTOPTS && next != IPPROTO_ROUTING &&
		    next != IPPROTO_FRAGMENT)
			return false;
		if (skb_load_bytes(skb, packet->tcp_offset, extension, 4)) return false;
		if (next == IPPROTO_FRAGMENT) {
			if (extension[2] | (extension[3] & 0xf8)) return false; /* not the first fragment */
			packet->is_fragment = true;
			packet->tcp_offset += 8;
		} else {
			packet->tcp_offset += extension[1] * 8 + 8;
		}
		next = extension[0];
	}
	return next == IPPROTO_TCP;
}

INLINE bool read_ip(struct __sk_buff *skb, struct packet *packet)
{
	if (skb->protocol == htons(ETH_P_IP)) {
		packet->version = 4;
		return read_ipv4(skb, packet);
	}
	packet->version = 6;
	return skb->protocol == htons(ETH_P_IPV6) && read_ipv6(skb, packet);
}

/* Returns whether the server can create its socket from this segment. */
INLINE bool starts_connection(struct packet *packet)
{
	struct handshake *handshake, new = { .seq = ntohl(packet->tcp.seq) + 1 };
	if (packet->tcp.rst) return false;
	if (packet->tcp.syn) {
		if (!packet->tcp.ack) map_update(&flows, &packet->flow, &new, BPF_ANY);
		return !packet->tcp.ack;
	}
	handshake = map_lookup(&flows, &packet->flow);
	if (!handshake || handshake->seq != ntohl(packet->tcp.seq)) return false;
	if (!handshake->ack_known) {
		handshake->ack = packet->tcp.ack_seq;
		handshake->ack_known = 1;
	}
	if (handshake->ack != packet->tcp.ack_seq) return false;
	if (packet->end == packet->tcp_offset + packet->header_length) return true;

	/* Data that are sent again may have been too large with the option, and would be lost for ever. */
	bool is_repeated = handshake->has_sent_data;
	__u32 room = packet->version == 4 ? MIN_MTU_V4 - LENGTH_V4 : MIN_MTU_V6 - LENGTH_V6;
	handshake->has_sent_data = 1;
	return !is_repeated || packet->end - packet->ip_offset <= room;
}

INLINE bool is_reserved(__u8 kind, const struct settings *settings)
{
	return kind == settings->kind4 || kind == settings->kind6 || kind == 253 || kind == 254 || kind == 200;
}

/* Replaces the options of a segment, of which `length` bytes are in scratch->new, and corrects the checksum. */
INLINE void store_options(struct __sk_buff *skb, struct packet *packet, struct scratch *scratch, __u32 length)
{
	__s64 difference = csum_diff((void *)scratch->old, length, (void *)scratch->new, length, 0);
	skb_store_bytes(skb, packet->tcp_offset + TCP_HEADER, scratch->new, length, 0);
	l4_csum_replace(skb, packet->tcp_offset + offsetof(struct tcphdr, check), 0, difference, 0);
}

/* Makes options with the client's address unreadable: only a forger sends them. Returns false if there are too
 * many options to check. */
INLINE bool remove_forged(struct __sk_buff *skb, struct packet *packet, const struct settings *settings,
			  struct scratch *scratch)
{
	__u32 length = packet->header_length - TCP_HEADER, position = 0;
	__u8 *old = scratch->old, *new = scratch->new;
	if (length < 4 || length > MAX_OPTIONS) return true;
	LIMIT_LENGTH(length, 63);
	if (skb_load_bytes(skb, packet->tcp_offset + TCP_HEADER, old, length)) return false;
	if (length == 12 && *(__u32 *)old == htonl(0x0101080a)) return true; /* only timestamps: most segments */
	__builtin_memcpy(new, old, MAX_OPTIONS);
	scratch->forged = 0;
	scratch->complete = 0;
	for (int i = 0; i < MAX_OPTION_COUNT; i++) {
		FORGET_VALUE(position, &scratch->position);
		if (position >= length || position >= MAX_OPTIONS || old[position] == OPTION_END) {
			scratch->complete = 1;
			break;
		}
		__u8 kind = old[position], size = old[position + 1];
		if (kind == OPTION_NOP) {
			position++;
			continue;
		}
		if (size < 2) { /* receivers stop here */
			scratch->complete = 1;
			break;
		}
		if (is_reserved(kind, settings)) {
			new[position] = OBSOLETE_KIND;
			scratch->forged = 1;
		}
		position += size;
	}
	if (scratch->forged) {
		LIMIT_LENGTH(length, 63);
		store_options(skb, packet, scratch, length);
		count(&counters, FORGED);
	}
	return scratch->complete;
}

/* Adds to the length of the IP packet, and corrects the checksums. */
INLINE void add_length(struct __sk_buff *skb, struct packet *packet, const __u32 added)
{
	__be16 old, new;
	__be16 old_segment = htons(packet->end - packet->tcp_offset);
	__be16 new_segment = htons(packet->end - packet->tcp_offset + added);
	__u32 field = packet->ip_offset +
		      (packet->version == 4 ? offsetof(struct iphdr, tot_len) : offsetof(struct ipv6hdr, payload_len));
	skb_load_bytes(skb, field, &old, 2);
	new = htons(ntohs(old) + added);
	skb_store_bytes(skb, field, &new, 2, 0);
	if (packet->version == 4) l3_csum_replace(skb, packet->ip_offset + offsetof(struct iphdr, check), old, new, 2);
	l4_csum_replace(skb, packet->tcp_offset + offsetof(struct tcphdr, check), old_segment, new_segment,
			BPF_F_PSEUDO_HDR | 2);
}

/* Returns the counter for the result. */
INLINE int insert_option(struct __sk_buff *skb, struct packet *packet, struct scratch *scratch, __u32 *option,
			 const __u32 size)
{
	__u32 offset = packet->tcp_offset + TCP_HEADER, moved = packet->end - offset;
	if (moved >= MAX_MOVED) return FAILED;
	if (skb_change_tail(skb, packet->end + size, 0)) return FAILED;
	if (moved > 0) {
		LIMIT_LENGTH(moved, MAX_MOVED - 1);
		if (skb_load_bytes(skb, offset, scratch->moved, moved)) return FAILED;
		if (skb_store_bytes(skb, offset + size, scratch->moved, moved, 0)) return FAILED;
	}
	skb_store_bytes(skb, offset, option, size, 0);
	__be16 old, new;
	__u32 field = packet->tcp_offset + 12; /* data offset and flags */
	skb_load_bytes(skb, field, &old, 2);
	new = htons(ntohs(old) + (size / 4 << 12));
	skb_store_bytes(skb, field, &new, 2, 0);
	__u32 check = packet->tcp_offset + offsetof(struct tcphdr, check);
	l4_csum_replace(skb, check, old, new, 2);
	l4_csum_replace(skb, check, 0, csum_diff(0, 0, option, size, 0), 0);
	add_length(skb, packet, size);
	if (packet->tcp.syn) return IN_SYN;
	return packet->end == packet->tcp_offset + packet->header_length ? IN_ACK : IN_DATA;
}

/* Replaces the segment's own options if there is no room, as DPVS does: else a client could hide its address with
 * a full header. The options of a SYN are needed, and the next segment has room. */
INLINE int replace_options(struct __sk_buff *skb, struct packet *packet, struct scratch *scratch,
			   const __u32 *option, const __u32 size)
{
	__u32 length = packet->header_length - TCP_HEADER;
	if (packet->tcp.syn) return NO_ROOM;
	if (length < size || length > MAX_OPTIONS) return FAILED;
	LIMIT_LENGTH(length, 63);
	if (skb_load_bytes(skb, packet->tcp_offset + TCP_HEADER, scratch->old, length)) return FAILED;
	__builtin_memset(scratch->new, OPTION_NOP, MAX_OPTIONS);
	__builtin_memcpy(scratch->new, option, size);
	store_options(skb, packet, scratch, length);
	return REPLACED;
}

INLINE int add_option(struct __sk_buff *skb, struct packet *packet, struct scratch *scratch, __u32 *option,
		      const __u32 size)
{
	if (packet->header_length + size > TCP_HEADER + MAX_OPTIONS)
		return replace_options(skb, packet, scratch, option, size);
	return insert_option(skb, packet, scratch, option, size);
}

INLINE void add_client(struct __sk_buff *skb, struct packet *packet, struct scratch *scratch,
		       const struct settings *settings, const struct address *address, __be16 port)
{
	if (packet->version == 4) {
		__u32 option[2] = { htonl(settings->kind4 << 24 | LENGTH_V4 << 16 | ntohs(port)), address->word[3] };
		count(&counters, add_option(skb, packet, scratch, option, LENGTH_V4));
	} else {
		__u32 option[5] = { htonl(settings->kind6 << 24 | LENGTH_V6 << 16 | ntohs(port)) };
		__builtin_memcpy(option + 1, address, 16);
		count(&counters, add_option(skb, packet, scratch, option, LENGTH_V6));
	}
}

INLINE int drop(void)
{
	count(&counters, REFUSED);
	return TC_ACT_SHOT;
}

/* TC_ACT_UNSPEC continues with the next filter, TC_ACT_OK would skip filters of other programs. */
INLINE int handle(struct __sk_buff *skb, const __u32 ip_offset)
{
	struct packet packet = { .ip_offset = ip_offset };
	__u32 zero = 0;
	if (!read_ip(skb, &packet)) return TC_ACT_UNSPEC;
	struct scratch *own = map_lookup(&scratch, &zero);
	struct settings *configured = map_lookup(&settings, &zero);
	if (!own || !configured) return TC_ACT_UNSPEC;
	FORGET_VALUE(packet.tcp_offset, &own->position);
	if (packet.tcp_offset > 256 || skb_load_bytes(skb, packet.tcp_offset, &packet.tcp, 4)) return TC_ACT_UNSPEC;
	struct service service = { packet.flow.vip, packet.tcp.dest };
	if (!map_lookup(&services, &service)) {
		service.port = 0;
		if (!map_lookup(&services, &service)) return TC_ACT_UNSPEC;
	}

	/* A first fragment that ends in the TCP header could hide options in the second one. */
	if (skb_load_bytes(skb, packet.tcp_offset, &packet.tcp, sizeof packet.tcp)) return drop();
	packet.header_length = packet.tcp.doff * 4;
	if (!skb->gso_size && packet.tcp_offset + packet.header_length > packet.end) return drop();
	packet.flow.client_port = packet.tcp.source;
	packet.flow.port = packet.tcp.dest;
	if (packet.header_length > TCP_HEADER && !remove_forged(skb, &packet, configured, own)) return drop();
	if (configured->has_syn_proxy)
		own->last = (struct client){ packet.flow.client, packet.tcp.source, 0, ntohl(packet.tcp.seq),
					     ntohl(packet.tcp.ack_seq) };

	/* No room on the way, or merged by GRO: the SYN and the ACK of the handshake had the option. */
	__u32 size = packet.version == 4 ? LENGTH_V4 : LENGTH_V6;
	if (skb->gso_size || packet.is_fragment || packet.end - packet.ip_offset + size > configured->mtu)
		return TC_ACT_UNSPEC;
	if (!starts_connection(&packet)) return TC_ACT_UNSPEC;
	add_client(skb, &packet, own, configured, &packet.flow.client, packet.tcp.source);
	return TC_ACT_UNSPEC;
}

INLINE int handle_egress(struct __sk_buff *skb, const __u32 ip_offset)
{
	struct packet packet = { .ip_offset = ip_offset };
	__u32 zero = 0;
	if (skb->ingress_ifindex || skb->sk || !read_ip(skb, &packet)) return TC_ACT_UNSPEC;
	struct scratch *own = map_lookup(&scratch, &zero);
	struct settings *configured = map_lookup(&settings, &zero);
	if (!own || !configured) return TC_ACT_UNSPEC;
	FORGET_VALUE(packet.tcp_offset, &own->position);
	if (packet.tcp_offset > 256 || skb_load_bytes(skb, packet.tcp_offset, &packet.tcp, sizeof packet.tcp))
		return TC_ACT_UNSPEC;
	packet.header_length = packet.tcp.doff * 4;
	if (packet.tcp.rst || packet.tcp.syn == packet.tcp.ack || packet.end != packet.tcp_offset + packet.header_length)
		return TC_ACT_UNSPEC;
	packet.flow.client_port = packet.tcp.source;
	packet.flow.port = packet.tcp.dest;

	__u32 first_byte = ntohl(packet.tcp.seq) + packet.tcp.syn;
	struct client *client = &own->last;
	if (packet.tcp.syn) {
		/* The SYN has the cookie in place of an acknowledgement. A window probe, which is one byte behind the
		 * ACK, has it repeated. */
		if (!client->port || ntohl(packet.tcp.ack_seq) + 1 != client->ack || first_byte - client->seq > 1)
			return TC_ACT_UNSPEC;
		client->seq = first_byte;
		map_update(&proxied, &packet.flow, client, BPF_ANY);
	} else {
		client = map_lookup(&proxied, &packet.flow);
		if (!client || client->seq != first_byte) return TC_ACT_UNSPEC;
	}
	add_client(skb, &packet, own, configured, &client->address, client->port);
	return TC_ACT_UNSPEC;
}

SEC("tc/ethernet") int toa_ethernet(struct __sk_buff *skb)
{
	return handle(skb, ETH_HLEN);
}

/* Tunnels have no link header. */
SEC("tc/tunnel") int toa_tunnel(struct __sk_buff *skb)
{
	return handle(skb, 0);
}

SEC("tc/ethernet_out") int toa_out(struct __sk_buff *skb)
{
	return handle_egress(skb, ETH_HLEN);
}

SEC("tc/tunnel_out") int toa_tunnel_out(struct __sk_buff *skb)
{
	return handle_egress(skb, 0);
}

char license_text[] SEC("license") = "Apache-2.0";
