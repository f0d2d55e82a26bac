// SPDX-License-Identifier: MIT OR Apache-2.0 OR GPL-2.0-only
//
// The traffic generator for the packets and connections per second benchmarks, and the reflectors
// that serve as baselines. Loaded by tests/tools/src/bench/generator.rs.
//
// One XDP program acts as all clients and servers. It creates no frames. Instead it rewrites each
// received frame into the next segment that a client or server has to send. The number of frames in
// flight stays constant, the data path is offered exactly as much as it can handle, and the
// endpoints cost almost nothing.
#include "helpers.h"

#define ETH_LEN 14
#define IDENTIFICATION (ETH_LEN + 4)
#define PROTOCOL (ETH_LEN + 9)
#define SOURCE (ETH_LEN + 12)
#define DESTINATION (ETH_LEN + 16)
#define TCP (ETH_LEN + 20)
#define PORTS TCP
#define SEQUENCE (TCP + 4)
#define ACKNOWLEDGED (TCP + 8)
#define FLAGS (TCP + 13)
#define CHECKSUM (TCP + 16)
#define URGENT (TCP + 18)
#define HEADERS 54
// Minimum Ethernet frame size, excluding the frame check sequence.
#define FRAME 60
#define FIN 0x01
#define SYN 0x02
#define RST 0x04
#define ACK 0x10
// Minimum number of connections kept open to a proxy.
#define OPEN 512
// Number of client addresses from which short connections come in turn. It is a power of two.
#define CLIENTS 1024
// The low byte of the sequence number that marks a connection's last ACK.
#define LAST_ACK_SEQUENCE 3
// Number of segments that can wait for the other CPU. It is a power of two.
#define HANDOVER_SLOTS 2048
// Handshake times are counted in ticks of 64 ns. Each power of two has 32 steps in the histogram.
#define TICK_NS 64
#define STEPS_PER_DOUBLING 32
#define MAX_DOUBLINGS 26
#define HANDSHAKE_TIME_STEPS ((MAX_DOUBLINGS + 2) * STEPS_PER_DOUBLING)
// A timed SYN carries its time in two unused words: the urgent pointer and the end of the payload.
#define TIME_HIGH URGENT
#define TIME_LOW (HEADERS + 4)

// A template of the 54 bytes of Ethernet, IPv4 and TCP headers of an ACK, without the fields that
// identify the flow. It is set before the program is loaded. It is copied in whole words for speed,
// because the traffic generator's own time is included in every measurement.
const volatile struct {
    u64 words[6];
    u32 word;
    u16 half;
    u16 rest;
} template;
// Number of flows. Set before loading.
const volatile u32 flows;
// TCP port of the service. Set before loading.
const volatile u16 service;
// Whether the backends' replies pass through the balancer. Set before loading.
const volatile u32 answered = 1;
// Whether the balancer replaces the VIP with a backend's address. Set before loading.
const volatile u32 translated;
// Whether frames circulate on two CPUs, each with its own half of the flows. Set before loading.
const volatile u32 two_cpus;
// Whether a connection's replies use the other CPU than its requests. Set before loading.
const volatile u32 crossed;

enum order {
    // Drop all received frames.
    NOTHING,
    // Establish one connection after another.
    HANDSHAKES,
    // Establish one TCP connection after another, and reset each one.
    CONNECTIONS,
    // Send ACKs of established connections in random order.
    PACKETS,
    // Establish TCP connections up to a limit, and close the oldest ones with a FIN from both sides.
    PACED_CONNECTIONS,
    // Send one UDP datagram from each port, and reply to it. The template must have a UDP header.
    UDP_FLOWS,
};

// The entries of the map `order`. All but the first apply to PACED_CONNECTIONS.
enum setting {
    ORDER,
    // The total number of connections that may be started.
    CONNECTION_LIMIT,
    // The number of connections that stay open.
    OPEN_CONNECTIONS,
    // Whether `handshake_times` is filled.
    TIMES_HANDSHAKES,
    SETTINGS,
};

struct {
    UINT(type, BPF_MAP_TYPE_ARRAY);
    UINT(max_entries, SETTINGS);
    TYPE(key, u32);
    TYPE(value, u32);
} order SEC(".maps");

// A histogram of the times from sending a SYN to receiving its SYN-ACK.
struct {
    UINT(type, BPF_MAP_TYPE_ARRAY);
    UINT(max_entries, HANDSHAKE_TIME_STEPS);
    TYPE(key, u32);
    TYPE(value, u32);
} handshake_times SEC(".maps");

// ACKs count only if they have reached a backend.
enum counter {
    // ACKs of established connections.
    FORWARDED_PACKETS,
    // ACKs that complete a handshake.
    ESTABLISHED,
    // SYNs of paced connections.
    STARTED,
    // The last ACKs of paced connections.
    CLOSED,
    // Replies that were passed to the other CPU.
    CROSSED_REPLIES,
    // The clients' FINs of paced connections.
    CLOSING,
    COUNTERS,
};

struct {
    UINT(type, BPF_MAP_TYPE_PERCPU_ARRAY);
    UINT(max_entries, COUNTERS);
    TYPE(key, u32);
    TYPE(value, u64);
} counted SEC(".maps");

// The generator's state on each CPU.
struct {
    // State of the random number generator.
    u64 drawn;
    // Number of connections started.
    u64 begun;
    // Number of segments passed to the other CPU, and number of segments taken from it.
    u64 given, taken;
    // Keeps the states of the two CPUs in different cache lines.
    u64 padding[28];
} states[2] = {{.drawn = 1}, {.drawn = 2}};

// A frame stays on its CPU, so a segment changes CPUs as a copy. Each CPU has a ring of
// HANDOVER_SLOTS such copies, which only the other CPU fills.
struct handover {
    u32 frame[FRAME / 4];
    u32 is_full;
};

struct {
    UINT(type, BPF_MAP_TYPE_ARRAY);
    UINT(max_entries, 2 * HANDOVER_SLOTS);
    TYPE(key, u32);
    TYPE(value, struct handover);
} handovers SEC(".maps");

// Number of connections started to a proxy, and number of connections that it has forwarded.
u64 begun, passed_on;
// The total numbers of paced connections that have been established and that have begun to close.
u64 established, closing;

INLINE u32 setting(u32 which)
{
    u32 *value = map_lookup(&order, &which);

    return value ? *value : 0;
}

// Returns the index of this CPU's state, which is also the lowest bit of its flow numbers.
INLINE u32 state_index(void)
{
    u32 index = two_cpus ? cpu_id() : 0;

    OPAQUE(index);
    return index & 1;
}

// Returns whether a frame is a client's ACK in the form in which a backend must receive it.
INLINE int is_forwarded_ack(const unsigned char *data)
{
    // Compare only the lower 16 bits of the destination address, in which the VIP differs from the
    // backends' addresses.
    u32 has_new_address = *(u16 *)(data + DESTINATION + 2) != (u16) template.words[4];

    return data[PROTOCOL] == 6 && data[FLAGS] == ACK && *(u16 *)(data + PORTS + 2) == swap16(service) && has_new_address == translated;
}

INLINE void count(u32 which)
{
    u64 *n = map_lookup(&counted, &which);

    if (n)
        *n += 1;
}

// Sets the low byte of a 16-bit word in the segment and updates the TCP checksum (RFC 1624,
// equation 3).
INLINE void set_tcp_byte(unsigned char *data, u32 at, unsigned char to)
{
    u32 sum = 0xffff & ~(data[CHECKSUM] << 8 | data[CHECKSUM + 1]);

    sum += (u16)~data[at] + (u32)to;
    sum = (sum & 0xffff) + (sum >> 16);
    sum = (sum & 0xffff) + (sum >> 16);
    data[CHECKSUM] = ~sum >> 8;
    data[CHECKSUM + 1] = ~sum;
    data[at] = to;
}

// Sets a 16-bit word of the segment that was zero, and updates the TCP checksum.
INLINE void fill_tcp_word(unsigned char *data, u32 at, u16 to)
{
    u32 sum = (u32)(0xffff & ~*(u16 *)(data + CHECKSUM)) + to;

    *(u16 *)(data + CHECKSUM) = ~((sum & 0xffff) + (sum >> 16));
    *(u16 *)(data + at) = to;
}

// Writes the headers of a client segment into a frame of at least HEADERS bytes. Flows differ in
// the source port and, above 32768 flows, in the lower half of the source address. The IP
// identification field is set to cancel out the address change, so that the template's IP header
// checksum stays valid.
INLINE void put_headers(unsigned char *data, u16 port, u16 address)
{
#pragma unroll
    for (int i = 0; i < 6; i++)
        ((u64 *)data)[i] = template.words[i];
    *(u32 *)(data + 48) = template.word;
    *(u16 *)(data + 52) = template.half;
    *(u16 *)(data + IDENTIFICATION) = ~address;
    *(u16 *)(data + SOURCE + 2) = address;
    *(u16 *)(data + PORTS) = port;
}

#define PORT_OF(flow) swap16((u16)(1024 + (0x7fff & (flow))))
#define ADDRESS_OF(flow) swap16((u16)(1 + ((flow) >> 15)))

// Sends a client segment in a frame of FRAME bytes. The payload is the complement of the port and
// address. This keeps the TCP checksum valid and identifies the client even after NAT.
INLINE int send(unsigned char *data, u16 port, u16 address, u32 flags)
{
    put_headers(data, port, address);
    *(u16 *)(data + HEADERS) = ~port;
    *(u16 *)(data + HEADERS + 2) = ~address;
    *(u16 *)(data + HEADERS + 4) = 0;
    if (flags == SYN)
        set_tcp_byte(data, SEQUENCE + 3, 1);
    if (flags != ACK)
        set_tcp_byte(data, FLAGS, flags);
    return XDP_TX;
}

// Like a real client, each connection from one port has other sequence numbers than the one before.
INLINE int set_generation(unsigned char *data, unsigned char generation)
{
    set_tcp_byte(data, SEQUENCE + 1, generation);
    set_tcp_byte(data, ACKNOWLEDGED + 1, generation);
    return XDP_TX;
}

// Sends a segment of a short connection. The clients take turns, so that source IP persistence spreads
// the connections over all backends at any moment.
INLINE int send_on_short_connection(unsigned char *data, u32 flow, u32 flags)
{
    return send(data, PORT_OF(flow / CLIENTS), swap16((u16)(1 + flow % CLIENTS)), flags);
}

INLINE struct handover *handover_slot(u32 cpu, u64 position)
{
    u32 key = cpu * HANDOVER_SLOTS + position % HANDOVER_SLOTS;

    return map_lookup(&handovers, &key);
}

// Replaces the frame with a segment from the other CPU. Returns 0 if there is none.
INLINE int take_from_other_cpu(unsigned char *data)
{
    u32 index = state_index();
    struct handover *slot = handover_slot(index, states[index].taken);

    if (!slot || !READ_ONCE(slot->is_full))
        return 0;
    // The exchanges order the copy after the other CPU's writes, and before its next ones.
    __sync_lock_test_and_set(&slot->is_full, 1);
#pragma unroll
    for (int i = 0; i < FRAME / 4; i++)
        ((u32 *)data)[i] = slot->frame[i];
    __sync_lock_test_and_set(&slot->is_full, 0);
    states[index].taken++;
    return 1;
}

// Copies the frame's segment to the other CPU. Returns 0 if that CPU is too far behind.
INLINE int give_to_other_cpu(const unsigned char *data)
{
    u32 index = state_index();
    struct handover *slot = handover_slot(index ^ 1, states[index].given);

    if (!slot || READ_ONCE(slot->is_full))
        return 0;
#pragma unroll
    for (int i = 0; i < FRAME / 4; i++)
        slot->frame[i] = ((const u32 *)data)[i];
    __sync_lock_test_and_set(&slot->is_full, 1);
    states[index].given++;
    return 1;
}

// Sends a segment that the other CPU has passed on, or else the SYN of the next connection. If
// connections stay open (`resets` is 0), all CPUs take connection numbers from one shared counter,
// so that no number is skipped.
INLINE int send_next_syn(unsigned char *data, u32 resets)
{
    u32 index = resets ? state_index() : 0, flow;
    u64 number;

    if (crossed && take_from_other_cpu(data))
        return XDP_TX;
    number = __sync_fetch_and_add(&states[index].begun, 1);
    number = resets && two_cpus ? number << 1 | index : number;
    flow = number % flows;
    if (!resets)
        return send(data, PORT_OF(flow), ADDRESS_OF(flow), SYN);
    send_on_short_connection(data, flow, SYN);
    return set_generation(data, number / flows);
}

// Swaps two byte ranges.
#define EXCHANGE(a, b, length)             \
    do {                                   \
        unsigned char kept[length];        \
        __builtin_memcpy(kept, a, length); \
        __builtin_memcpy(a, b, length);    \
        __builtin_memcpy(b, kept, length); \
    } while (0)

// Sends a segment back to its sender.
INLINE int reply(unsigned char *data)
{
    EXCHANGE(data, data + 6, 6);
    EXCHANGE(data + SOURCE, data + SOURCE + 4, 4);
    EXCHANGE(data + PORTS, data + PORTS + 2, 2);
    return XDP_TX;
}

// Turns a handshake segment into the next segment of its connection. Any other frame starts a new
// connection.
static __attribute__((noinline)) int advance_handshake(struct xdp_md *ctx, u32 resets)
{
    unsigned char *data = (void *)(long)ctx->data;
    unsigned char *end = (void *)(long)ctx->data_end;
    u16 port, address;

    if (data + FRAME > end)
        return XDP_DROP;
    if (data[PROTOCOL] != 6)
        return send_next_syn(data, resets);
    port = ~*(u16 *)(data + HEADERS);
    address = ~*(u16 *)(data + HEADERS + 2);
    const unsigned char generation = data[SEQUENCE + 1];
    switch (data[FLAGS]) {
    case SYN:
        if (!answered) {
            send(data, port, address, ACK);
            return set_generation(data, generation);
        }
        set_tcp_byte(data, FLAGS, SYN | ACK);
        reply(data);
        if (!crossed || !give_to_other_cpu(data))
            return XDP_TX;
        count(CROSSED_REPLIES);
        break;
    case SYN | ACK:
        send(data, port, address, ACK);
        set_generation(data, generation);
        // The lowest bit of the flow number names the CPU of the requests.
        if (!crossed || ((swap16(address) - 1) & 1) == state_index() || !give_to_other_cpu(data))
            return XDP_TX;
        break;
    case ACK:
        if (is_forwarded_ack(data))
            count(ESTABLISHED);
        if (!resets)
            break;
        send(data, port, address, RST | ACK);
        return set_generation(data, generation);
    }
    return send_next_syn(data, resets);
}

INLINE void stamp_syn(unsigned char *data)
{
    u32 now = boot_ns() / TICK_NS;

    fill_tcp_word(data, TIME_HIGH, now >> 16);
    fill_tcp_word(data, TIME_LOW, now);
}

INLINE void count_handshake_time(const unsigned char *data)
{
    u32 sent = (u32)(*(u16 *)(data + TIME_HIGH)) << 16 | *(u16 *)(data + TIME_LOW);
    u32 ticks = (u32)(boot_ns() / TICK_NS) - sent, doublings, key, *n;

    for (doublings = 0; doublings < MAX_DOUBLINGS && ticks >= 2 * STEPS_PER_DOUBLING; doublings++)
        ticks >>= 1;
    key = doublings * STEPS_PER_DOUBLING + ticks;
    n = map_lookup(&handshake_times, &key);
    if (n)
        __sync_fetch_and_add(n, 1);
}

// Turns a segment into the next one of SYN, SYN-ACK and ACK, and then of the oldest connection's FINs
// and last ACK. The frame then starts a new connection, or is dropped if the limit has been reached.
static __attribute__((noinline)) int advance_paced_connection(struct xdp_md *ctx)
{
    unsigned char *data = (void *)(long)ctx->data;
    unsigned char *end = (void *)(long)ctx->data_end;
    u16 port, address;

    if (data + FRAME > end)
        return XDP_DROP;
    port = ~*(u16 *)(data + HEADERS);
    address = ~*(u16 *)(data + HEADERS + 2);
    switch (data[PROTOCOL] == 6 ? data[FLAGS] : 0) {
    case SYN:
        if (answered) {
            set_tcp_byte(data, FLAGS, SYN | ACK);
            return reply(data);
        }
        __attribute__((fallthrough));
    case SYN | ACK:
        if (setting(TIMES_HANDSHAKES))
            count_handshake_time(data);
        return send(data, port, address, ACK);
    case FIN | ACK:
        if (answered && *(u16 *)(data + PORTS + 2) == swap16(service))
            return reply(data);
        send(data, port, address, ACK);
        set_tcp_byte(data, SEQUENCE + 3, LAST_ACK_SEQUENCE);
        return XDP_TX;
    case ACK:
        if (data[SEQUENCE + 3] != LAST_ACK_SEQUENCE) {
            if (is_forwarded_ack(data))
                count(ESTABLISHED);
            if (__sync_fetch_and_add(&established, 1) >= closing + setting(OPEN_CONNECTIONS)) {
                count(CLOSING);
                return send_on_short_connection(data, __sync_fetch_and_add(&closing, 1), FIN | ACK);
            }
        } else if (is_forwarded_ack(data)) {
            count(CLOSED);
        }
        break;
    }
    // Only the first CPU starts connections, so that the load does not follow the engine to the second one.
    if (state_index() || states[0].begun >= setting(CONNECTION_LIMIT))
        return XDP_DROP;
    count(STARTED);
    send_on_short_connection(data, states[0].begun++, SYN);
    if (setting(TIMES_HANDSHAKES))
        stamp_syn(data);
    return XDP_TX;
}

// Turns a request into its reply. Any other frame starts a new UDP flow.
INLINE int advance_udp_flow(unsigned char *data)
{
    int is_request = *(u16 *)(data + PORTS + 2) == swap16(service);

    if (is_request && answered)
        return reply(data);
    if (is_request || *(u16 *)(data + PORTS) == swap16(service))
        count(ESTABLISHED);
    return send_on_short_connection(data, __sync_fetch_and_add(&states[0].begun, 1) % flows, ACK);
}

// Simulates the clients and servers for every data path except a proxy.
SEC("xdp")
int ends(struct xdp_md *ctx)
{
    unsigned char *data = (void *)(long)ctx->data;
    unsigned char *end = (void *)(long)ctx->data_end;
    u32 zero = 0, flow, index;
    u32 *what = map_lookup(&order, &zero);

    if (!what || *what == NOTHING || data + FRAME > end)
        return XDP_DROP;
    if (*what == PACED_CONNECTIONS)
        return advance_paced_connection(ctx);
    if (*what != PACKETS)
        return *what == UDP_FLOWS ? advance_udp_flow(data) : advance_handshake(ctx, *what == CONNECTIONS);
    if (is_forwarded_ack(data))
        count(FORWARDED_PACKETS);
    // Use the upper bits of a linear congruential generator (Knuth, The Art of Computer
    // Programming, volume 2, 3.3.4, MMIX). It needs no locking, because each CPU has its own.
    index = state_index();
    states[index].drawn = states[index].drawn * 6364136223846793005ull + 1442695040888963407ull;
    flow = (states[index].drawn >> 33) * flows >> 31;
    if (two_cpus)
        flow = (flow & ~1u) | index;
    return send(data, PORT_OF(flow), ADDRESS_OF(flow), ACK);
}

// Sets a segment's sequence and acknowledgement numbers (in network byte order) and its flags, and
// updates the TCP checksum (RFC 1624, equation 3).
INLINE void set_seq_ack_flags(unsigned char *data, u32 seq, u32 ack, u32 flags)
{
    u16 *at = (u16 *)(data + SEQUENCE), *check = (u16 *)(data + CHECKSUM);
    u16 after[5] = {seq, seq >> 16, ack, ack >> 16, (at[4] & 0xff) | flags << 8};
    u32 sum = 0xffff & ~*check;

#pragma unroll
    for (int i = 0; i < 5; i++) {
        sum += (u16)~at[i] + (u32)after[i];
        at[i] = after[i];
    }
    sum = (sum & 0xffff) + (sum >> 16);
    sum = (sum & 0xffff) + (sum >> 16);
    *check = ~sum;
}

// Sends a client segment without payload to a proxy. The urgent pointer is set to cancel out the
// changes to other fields, so that the TCP checksum stays valid.
INLINE int send_to_proxy(unsigned char *data, u64 connection, u32 flags)
{
    u32 flow = connection % flows, sum;
    u16 port = PORT_OF(flow), address = ADDRESS_OF(flow);

    put_headers(data, port, address);
    sum = (u32)port + address;
    *(u16 *)(data + URGENT) = ~(u16)((sum & 0xffff) + (sum >> 16));
    if (flags == SYN)
        set_tcp_byte(data, SEQUENCE + 3, 1);
    set_tcp_byte(data, FLAGS, flags);
    return XDP_TX;
}

// Simulates the clients and servers for a proxy, which generates its own segments. When a server
// receives the ACK of a connection, the client of an older connection sends a reset. When that
// reset reaches the server, the next connection starts.
SEC("xdp")
int ends_of_proxy(struct xdp_md *ctx)
{
    unsigned char *data = (void *)(long)ctx->data;
    unsigned char *end = (void *)(long)ctx->data_end;
    u32 zero = 0, seq, ack, flags;
    u32 *what = map_lookup(&order, &zero);
    u64 n;

    if (!what || *what == NOTHING || data + HEADERS > end)
        return XDP_DROP;
    if (data[PROTOCOL] != 6)
        return send_to_proxy(data, __sync_fetch_and_add(&begun, 1), SYN);
    flags = data[FLAGS];
    seq = *(u32 *)(data + SEQUENCE);
    ack = *(u32 *)(data + ACKNOWLEDGED);
    if (*(u16 *)(data + PORTS + 2) != swap16(service)) {
        // The segment is addressed to a client.
        if (flags != (SYN | ACK))
            return XDP_DROP;
        set_seq_ack_flags(data, ack, swap32(swap32(seq) + 1), ACK);
        return reply(data);
    }
    switch (flags) {
    case SYN:
        set_seq_ack_flags(data, swap32(1), swap32(swap32(seq) + 1), SYN | ACK);
        return reply(data);
    case ACK:
        count(ESTABLISHED);
        n = __sync_fetch_and_add(&passed_on, 1);
        if (n >= OPEN)
            return send_to_proxy(data, n - OPEN, RST | ACK);
        return send_to_proxy(data, __sync_fetch_and_add(&begun, 1), SYN);
    case RST:
    case RST | ACK:
        return send_to_proxy(data, __sync_fetch_and_add(&begun, 1), SYN);
    default:
        return XDP_DROP;
    }
}

// The minimum work of an XDP load balancer: swap the MAC addresses and send the frame back.
SEC("xdp")
int reflect(struct xdp_md *ctx)
{
    unsigned char *data = (void *)(long)ctx->data;
    unsigned char *end = (void *)(long)ctx->data_end;

    if (data + ETH_LEN > end)
        return XDP_ABORTED;
    EXCHANGE(data, data + 6, 6);
    return XDP_TX;
}

// Swaps the MAC addresses and sends the frame back at the tc hook.
SEC("classifier")
int reflect_above(struct __sk_buff *ctx)
{
    unsigned char *data = (void *)(long)ctx->data;
    unsigned char *end = (void *)(long)ctx->data_end;

    if (data + ETH_LEN > end)
        return 2;
    EXCHANGE(data, data + 6, 6);
    return redirect(ctx->ifindex, 0);
}

// A pass-through program for interfaces whose data path runs above XDP. Without it, a veth drops
// the frames sent by its peer's XDP program.
SEC("xdp")
int pass(struct xdp_md *ctx)
{
    (void)ctx;
    return XDP_PASS;
}

char LICENSE[] SEC("license") = "Dual MIT/GPL";
