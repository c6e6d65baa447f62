/* pump SESSIONS: plays the clients and the servers of a node with hand-made TCP, for forwarding.py.
 *
 * veth forwards a packet inside of sendmmsg(), so the time of that call is its cost. Every packet is received
 * again and checked. Prints ns for a packet of an established session, ns for a connection of 8 packets, and the
 * bytes of kernel memory for a session. A time is the lowest decile of the batches: other load only adds. */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <err.h>
#include <linux/if_ether.h>
#include <linux/if_packet.h>
#include <net/if.h>
#include <netinet/ip.h>
#include <netinet/tcp.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

enum { BATCH = 128, ROUNDS = 100, CONNECTION_ROUNDS = 20, DATA = 64, OPTIONS = 12 };
enum { CLIENT, SERVER };
enum { OPENING = 5, PACKETS = 8 };
static const struct step { int side, flags, size; } connection[PACKETS] = {
	{ CLIENT, TH_SYN }, { SERVER, TH_SYN | TH_ACK }, { CLIENT, TH_ACK },
	{ CLIENT, TH_ACK, DATA }, { SERVER, TH_ACK, DATA },
	{ SERVER, TH_FIN | TH_ACK }, { CLIENT, TH_FIN | TH_ACK }, { SERVER, TH_ACK },
};

struct ends { uint32_t from, to; uint16_t from_port, to_port; };
static struct flow { struct ends ends[2]; uint32_t seq[2]; } *flows, *batch[BATCH];
static struct frame { uint8_t pad[2], ethernet[ETH_HLEN]; struct iphdr ip; struct tcphdr tcp; uint8_t rest[200]; } frames[BATCH];
static int sockets[2];

static uint16_t checksum(void *data, int size, uint32_t sum)
{
	for (uint16_t *word = data; size > 0; size -= 2) sum += *word++;
	while (sum >> 16) sum = (sum & 0xffff) + (sum >> 16);
	return ~sum;
}

static uint16_t tcp_checksum(struct frame *frame)
{
	int size = ntohs(frame->ip.tot_len) - sizeof frame->ip;
	return checksum(&frame->ip.saddr, size + 8, htons(IPPROTO_TCP) + htons(size));
}

static double now(void)
{
	struct timespec time;
	clock_gettime(CLOCK_MONOTONIC, &time);
	return time.tv_sec * 1e9 + time.tv_nsec;
}

/* Returns the length of the frame. Its IP id is its place in the batch. */
static int build(int place, struct step step)
{
	struct flow *flow = batch[place];
	struct frame *frame = &frames[place];
	struct ends ends = flow->ends[step.side];
	int length = sizeof frame->ip + sizeof frame->tcp + OPTIONS + step.size;
	memcpy(frame->ethernet, "\2\0\0\0\0\1" "\2\0\0\0\0\2" "\10\0", ETH_HLEN);
	frame->ip = (struct iphdr){ .version = 4, .ihl = 5, .tot_len = htons(length), .id = place, .ttl = 64,
		.frag_off = htons(IP_DF), .protocol = IPPROTO_TCP, .saddr = ends.from, .daddr = ends.to };
	frame->tcp = (struct tcphdr){ .th_sport = ends.from_port, .th_dport = ends.to_port, .th_off = 8,
		.th_seq = htonl(flow->seq[step.side]), .th_ack = step.flags & TH_ACK ? htonl(flow->seq[!step.side]) : 0,
		.th_flags = step.flags, .th_win = 0xffff };
	memcpy(frame->rest, "\1\1\10\12\0\0\0\1\0\0\0\1", OPTIONS); /* timestamps */
	flow->seq[step.side] += step.size + !!(step.flags & (TH_SYN | TH_FIN));
	frame->ip.check = checksum(&frame->ip, sizeof frame->ip, 0);
	frame->tcp.check = tcp_checksum(frame);
	return ETH_HLEN + length;
}

/* Sends a packet of each flow of the batch, and returns the time for one. */
static double exchange(struct step step)
{
	static struct mmsghdr messages[BATCH];
	static struct iovec buffers[BATCH];
	for (int i = 0; i < BATCH; i++) {
		buffers[i] = (struct iovec){ frames[i].ethernet, build(i, step) };
		messages[i].msg_hdr = (struct msghdr){ .msg_iov = &buffers[i], .msg_iovlen = 1 };
	}
	double began = now();
	if (sendmmsg(sockets[step.side], messages, BATCH, 0) != BATCH) err(1, "send");
	double time = now() - began;
	for (int i = 0; i < BATCH; i++) buffers[i].iov_len = sizeof *frames - sizeof frames->pad;
	if (recvmmsg(sockets[!step.side], messages, BATCH, 0, NULL) != BATCH)
		errx(1, "packets with the flags %#x were lost, at session %td", step.flags, batch[0] - flows);
	for (struct frame *frame = frames; frame < frames + BATCH; frame++) {
		struct ends back = { frame->ip.daddr, frame->ip.saddr, frame->tcp.dest, frame->tcp.source };
		struct ends *known = &batch[frame->ip.id % BATCH]->ends[!step.side];
		if (step.flags == TH_SYN) *known = back;
		if (memcmp(known, &back, sizeof back) || tcp_checksum(frame) || checksum(&frame->ip, sizeof frame->ip, 0))
			errx(1, "a packet has a wrong address or checksum");
	}
	return time / BATCH;
}

/* Fills the batch with new flows from 10.64.0.0/10. */
static void new_flows(int first)
{
	for (int i = 0; i < BATCH; i++) {
		struct ends ends = { htonl(0x0a400000 + first + i), inet_addr("192.0.2.1"), htons(1024 + random() % 64000), htons(80) };
		batch[i] = &flows[first + i];
		*batch[i] = (struct flow){ { ends }, { random(), random() } };
	}
}

static int ascending(const void *a, const void *b)
{
	return (*(double *)a > *(double *)b) - (*(double *)a < *(double *)b);
}

static double sum_of_deciles(double times[][ROUNDS], int rows, int rounds)
{
	double sum = 0;
	for (int row = 0; row < rows; row++) {
		qsort(times[row], rounds, sizeof sum, ascending);
		sum += times[row][rounds / 10];
	}
	return sum;
}

static long slab_bytes(void)
{
	char line[100];
	long kilobytes = 0;
	FILE *file = fopen("/proc/meminfo", "r");
	while (fgets(line, sizeof line, file)) sscanf(line, "SUnreclaim: %ld", &kilobytes);
	fclose(file);
	return kilobytes * 1024;
}

static int open_socket(const char *interface)
{
	struct sockaddr_ll address = { AF_PACKET, htons(ETH_P_IP), if_nametoindex(interface) };
	struct timeval timeout = { .tv_sec = 5 };
	int opened = socket(AF_PACKET, SOCK_RAW, 0), room = 8 << 20, on = 1;
	if (!address.sll_ifindex || bind(opened, (void *)&address, sizeof address)) err(1, "%s", interface);
	setsockopt(opened, SOL_SOCKET, SO_RCVBUFFORCE, &room, sizeof room);
	setsockopt(opened, SOL_SOCKET, SO_SNDBUFFORCE, &room, sizeof room);
	setsockopt(opened, SOL_PACKET, PACKET_QDISC_BYPASS, &on, sizeof on);
	setsockopt(opened, SOL_SOCKET, SO_RCVTIMEO, &timeout, sizeof timeout);
	return opened;
}

int main(int count, char **arguments)
{
	static double packets[2][ROUNDS], connections[PACKETS][ROUNDS];
	if (count != 2) errx(2, "usage: pump SESSIONS");
	int sessions = (atoi(arguments[1]) + BATCH - 1) / BATCH * BATCH;
	flows = calloc(sessions + CONNECTION_ROUNDS * BATCH, sizeof *flows);
	sockets[CLIENT] = open_socket("clients");
	sockets[SERVER] = open_socket("servers");

	long memory = slab_bytes();
	for (int first = 0; first < sessions; first += BATCH) {
		new_flows(first);
		for (int i = 0; i < OPENING; i++) exchange(connection[i]);
		exchange((struct step){ CLIENT, TH_ACK });
	}
	memory = slab_bytes() - memory;
	for (int round = 0; round < ROUNDS; round++)
		for (int side = CLIENT; side <= SERVER; side++) {
			for (int i = 0; i < BATCH; i++) batch[i] = &flows[random() % sessions];
			packets[side][round] = exchange((struct step){ side, TH_ACK, DATA });
		}
	for (int round = 0; round < CONNECTION_ROUNDS; round++) {
		new_flows(sessions + round * BATCH);
		for (int i = 0; i < PACKETS; i++) connections[i][round] = exchange(connection[i]);
	}
	printf("%.0f %.0f %ld\n", sum_of_deciles(packets, 2, ROUNDS) / 2,
	       sum_of_deciles(connections, PACKETS, CONNECTION_ROUNDS), memory / sessions);
}
