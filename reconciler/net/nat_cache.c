/* Repeats the kernel's NAT for busy TCP connections between two containers of one node.

   Two eBPF programs see the packets that the bridge passes to the node (ingress), and those that
   the node sends to the bridge (egress). They decide nothing. If nftables has translated, marked
   and accepted a packet, they give the following packets the same addresses for 20 ms, and pass
   them directly to the container. Then one packet takes the full path again.

   An nftables flowtable is similar, but some kernels lack it, and it does not consult the rules
   again while a connection is busy. `make nat-cache` compiles this file. The helper
   functions and their numbers are described in bpf-helpers(7) and linux/bpf.h. */

typedef unsigned char u8;
typedef unsigned short u16;
typedef unsigned int u32;
typedef unsigned long u64;

#define SECTION(name) __attribute__((section(name), used))
#define INLINE static inline __attribute__((always_inline))

/* The fields of the kernel's `__sk_buff` that are used here. */
struct context { u32 before_mark[2], mark, before_ifindex[7], ifindex, before_data[8], data, data_end; };

static void *(*const map_lookup)(void *map, const void *key) = (void *)1;
static long (*const map_update)(void *map, const void *key, const void *value, u64 flags) = (void *)2;
static long (*const map_delete)(void *map, const void *key) = (void *)3;
static long (*const adjust_ip_checksum)(void *context, u32 at, u64 from, u64 to, u64 flags) = (void *)10;
static long (*const adjust_tcp_checksum)(void *context, u32 at, u64 from, u64 to, u64 flags) = (void *)11;
static long (*const send_copy)(void *context, u32 ifindex, u64 flags) = (void *)13;
static long (*const redirect_to_peer)(u32 ifindex, u64 flags) = (void *)155;
static long (*const checksum_difference)(const void *from, u32 from_size, const void *to, u32 to_size, u32 seed) = (void *)28;
static long (*const store_bytes)(void *context, u32 at, const void *from, u32 length, u64 flags) = (void *)9;
static u64 (*const coarse_time_ns)(void) = (void *)160;

enum { CONTINUE = -1, DROP = 2 };
enum { PSEUDO_HEADER = 0x10, TO_INGRESS = 1 };
enum { FIN = 0x01, SYN = 0x02, RST = 0x04, ACK = 0x10 };

/* A container cannot set these marks: the kernel clears the mark of a packet that leaves it. */
enum {
  TRANSLATED_MARK = 0x4B0001, /* its translation may be cached */
  PROBE_MARK,                 /* sent by bypass_connections.py */
  RESET_MARK,                 /* a reset that did not close its conntrack entry */
  CLOSING_MARK,               /* only for conntrack; nftables drops it */
};
enum { LIFETIME_NS = 20 * 1000 * 1000 };
/* Conntrack loses the sequence numbers of a cached connection, so short ones are not cached. */
enum { MIN_PACKETS = 64 };

struct link_addresses { struct { u16 parts[3]; } destination, source; };
struct flow { u32 source, destination; u16 source_port, destination_port; };

/* An IPv4 header without options, and the TCP header after it. */
struct headers {
  u8 version_and_length, service_type;
  u16 length, id, fragment;
  u8 ttl, protocol;
  u16 ip_checksum;
  struct flow flow;
  u32 sequence, acknowledgement;
  u8 data_offset, flags;
  u16 window, tcp_checksum, urgent;
};
struct ethernet { struct link_addresses addresses; u16 type; };
#define OFFSET(field) (sizeof(struct ethernet) + __builtin_offsetof(struct headers, field))

/* A veth is the index of the node's end of a container's link. */
struct translation { u64 expires_ns; struct flow flow; struct link_addresses link; u32 packets, from_veth, to_veth, unused; };
struct arrival { struct flow flow; u32 sequence, acknowledgement, veth; };

/* nat_cache.py creates the maps. The kernel replaces this instruction's index with a map's address. */
#define MAP(index) ({ void *map; asm("ld_pseudo %0, 5, " #index : "=r"(map)); map; })
#define TRANSLATIONS MAP(0) /* by the flow before NAT */
#define ARRIVALS MAP(1)     /* the packet that this CPU is forwarding, as it was before NAT */
_Static_assert(sizeof(struct flow) == 12 && sizeof(struct translation) == 48 && sizeof(struct arrival) == 24, "see nat_cache.py");

INLINE struct arrival *last_arrival(void) { return map_lookup(ARRIVALS, &(u32){0}); }

INLINE _Bool changes_tcp_state(const struct headers *packet) {
  return (packet->flags & (FIN | SYN | RST | ACK)) != ACK;
}

INLINE _Bool is_same_flow(const struct flow *left, const struct flow *right) {
  return left->source == right->source && left->destination == right->destination &&
         left->source_port == right->source_port && left->destination_port == right->destination_port;
}

INLINE struct flow reverse(const struct flow *flow) {
  return (struct flow){flow->destination, flow->source, flow->destination_port, flow->source_port};
}

INLINE void learn(const struct ethernet *frame, const struct headers *packet, const struct flow *reply_flow) {
  struct arrival *arrival = last_arrival();
  /* A packet that waited for ARP is not the last one that arrived. NAT keeps these numbers. */
  if (!arrival || arrival->sequence != packet->sequence || arrival->acknowledgement != packet->acknowledgement) return;
  struct translation *known = map_lookup(TRANSLATIONS, &arrival->flow);
  if (!known || known->from_veth != arrival->veth || !is_same_flow(&known->flow, &packet->flow)) {
    struct translation first = {.flow = packet->flow, .from_veth = arrival->veth};
    map_update(TRANSLATIONS, &arrival->flow, &first, 0);
  } else if (known->packets < MIN_PACKETS) {
    known->packets++;
  } else {
    struct translation *reply = map_lookup(TRANSLATIONS, reply_flow);
    if (!reply) return;
    known->link = frame->addresses;
    known->to_veth = reply->from_veth;
    known->expires_ns = coarse_time_ns() + LIFETIME_NS;
  }
}

INLINE long set_addresses(struct context *context, const struct link_addresses *link, const struct flow *flow) {
  return store_bytes(context, OFFSET(flow), flow, sizeof *flow, 0) || store_bytes(context, 0, link, sizeof *link, 0);
}

INLINE long set_flags(struct context *context, u8 from, u8 to) {
  return adjust_tcp_checksum(context, OFFSET(tcp_checksum), from << 8, to << 8, sizeof(u16)) ||
         store_bytes(context, OFFSET(flags), &to, sizeof to, 0);
}

/* Conntrack keeps an established connection open if a reset has an unexpected sequence number, and
   a drain would wait for it. It accepts any reset after a FIN, so show it both, as if the receiver
   had sent them. Swapping the addresses changes no checksum. */
INLINE int close_conntrack_entry(struct context *context, const struct headers *packet) {
  struct link_addresses link = ((const struct ethernet *)packet - 1)->addresses, reply_link = {link.source, link.destination};
  struct flow flow = packet->flow, reply = reverse(&flow);
  u8 flags = packet->flags;
  context->mark = CLOSING_MARK;
  if (set_addresses(context, &reply_link, &reply) || set_flags(context, flags, FIN | ACK)) return DROP;
  send_copy(context, context->ifindex, TO_INGRESS);
  if (set_flags(context, FIN | ACK, flags)) return DROP;
  send_copy(context, context->ifindex, TO_INGRESS);
  return set_addresses(context, &link, &flow) ? DROP : CONTINUE;
}

INLINE int translate(struct context *context, struct flow from, struct translation to) {
  u32 addresses = checksum_difference(&from, 8, &to.flow, 8, 0);
  u32 ports = checksum_difference(&from.source_port, 4, &to.flow.source_port, 4, 0);
  if (adjust_ip_checksum(context, OFFSET(ip_checksum), 0, addresses, 0) ||
      adjust_tcp_checksum(context, OFFSET(tcp_checksum), 0, addresses, PSEUDO_HEADER) ||
      adjust_tcp_checksum(context, OFFSET(tcp_checksum), 0, ports, 0) ||
      set_addresses(context, &to.link, &to.flow))
    return DROP;
  return redirect_to_peer(to.to_veth, 0);
}

/* Return the headers of an unfragmented TCP packet, or null. The filters see only IPv4. */
INLINE const struct headers *parse(const struct context *context) {
  const struct headers *packet = (void *)(u64)context->data + sizeof(struct ethernet);
  if ((void *)(packet + 1) > (void *)(u64)context->data_end) return 0;
  _Bool is_fragment = packet->fragment & __builtin_bswap16(0x3FFF);
  return packet->version_and_length == 0x45 && packet->protocol == 6 && !is_fragment ? packet : 0;
}

SECTION("egress") int on_egress(struct context *context) {
  if (context->mark < TRANSLATED_MARK || context->mark > RESET_MARK) return CONTINUE;
  const struct headers *packet = parse(context);
  if (!packet) return CONTINUE;
  struct flow reply = reverse(&packet->flow);
  /* Conntrack must also see the reply to such a packet. */
  if (context->mark == PROBE_MARK || changes_tcp_state(packet)) map_delete(TRANSLATIONS, &reply);
  else learn((const struct ethernet *)packet - 1, packet, &reply);
  if (context->mark == RESET_MARK) return close_conntrack_entry(context, packet);
  return CONTINUE;
}

SECTION("ingress") int on_ingress(struct context *context) {
  if (context->mark == CLOSING_MARK) return CONTINUE;
  u32 veth = context->mark; /* from the rule in nat_cache.py; without it, nothing is cached */
  context->mark = 0;
  const struct headers *packet = parse(context);
  if (!packet) return CONTINUE;
  struct flow flow = packet->flow;
  struct translation *known = map_lookup(TRANSLATIONS, &flow);
  if (known && changes_tcp_state(packet)) map_delete(TRANSLATIONS, &flow);
  else if (known && known->to_veth && known->from_veth == veth && coarse_time_ns() < known->expires_ns)
    return translate(context, flow, *known);
  struct arrival *arrival = last_arrival();
  if (arrival) *arrival = (struct arrival){flow, packet->sequence, packet->acknowledgement, veth};
  return CONTINUE;
}
