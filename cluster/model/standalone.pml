/*
 * A model of a pair without a witness, for the model checker Spin. docs/internals/solo.md explains
 * the design, and check.sh checks this model with and without each rule.
 *
 * The model has no clocks: a lease ends at the moment at which its quorum is lost. Raft is assumed
 * to be correct, so two voters apply a change in one step.
 */

#define MAX_FAULTS 6
/* Two changes allow three lineages that are not empty. The model has that many unmerged states. */
#define MAX_CHANGES 2

/* The names are those of SafetyRule in rules.rs. `spin -DWITHOUT=Name` removes one rule. */
mtype:rule = {
    None,
    ProbeFirst, TimelineParity, YieldToHigher, ServingSideLeads, YieldIsFinal, CleanStopOnly,
    NoCleanStopWhileStarting, DeferToDeafPeer, KeepUntilReplaced, OfferState, AdoptNewer,
    KeepConflict, RemovedAccess, UniqueRevisions, DetectDivergence, LastGoodState, NoEmptyFounding,
    RecoverWithAll
};
#ifndef WITHOUT
#define WITHOUT None
#endif
#define RULE(name) (WITHOUT != name)

/* CopyOnly is a retired store, or the last good state beside a damaged store. */
mtype:condition = { Voter, Standalone, CopyOnly, Nothing };
/* With NoHeartbeats, probes still work. With DeafN, node N receives nothing. */
mtype:connectivity = { Connected, NoHeartbeats, Deaf0, Deaf1, Partitioned };

/* The first three fields are sets with one bit for each change. */
typedef Settings { byte lineage, in_effect, kept, revision; bool has_user }

typedef Node {
    /* On disk. An unmerged state has the position `lineage - 1`. */
    mtype:condition store;
    byte timeline;
    Settings state;
    Settings unmerged[3];
    /* In memory. */
    bool is_up, leads_alone, has_yielded, saw_clean_stop;
    /* The node has demanded that its peer gives up a higher timeline. */
    bool insists;
    byte pending_timeline
}

Node node[2];
Settings empty_state;
mtype:connectivity network = Connected;
bool prefers_availability;

/* These variables only record what has happened, for the assertions. */
byte change_count, acknowledged, user_removal;
byte acknowledged_revision[MAX_CHANGES], acknowledged_effect[MAX_CHANGES];
bool has_diverged, was_reverted, could_not_see_peer;

#define me node[i]
#define peer node[1 - i]
#define includes(a, b) (((b) & ~(a)) == 0)
#define has_store(n) (n.store == Voter || n.store == Standalone)
#define in_contact (node[0].is_up && node[1].is_up && network == Connected)
#define hears(i) (in_contact || node[0].is_up && node[1].is_up && network == (i == 0 -> Deaf1 : Deaf0))
#define are_paired (node[0].store == Voter && node[1].store == Voter && node[0].timeline == node[1].timeline \
    && node[0].state.lineage == node[1].state.lineage)
#define is_busy(n) (n.pending_timeline != 0 || n.has_yielded)
#define has_quorum (in_contact && are_paired && !is_busy(node[0]) && !is_busy(node[1]))
#define serves(i) (node[i].leads_alone || i == 0 && has_quorum)
#define probe_works (network == Connected || network == NoHeartbeats)
#define probe_allows (!(probe_works && peer.leads_alone) || !RULE(ProbeFirst))
#define hears_rival (hears(i) && (peer.leads_alone || peer.pending_timeline != 0))
#define must_insist (me.leads_alone && !peer.leads_alone && RULE(ServingSideLeads))
/* A node that has yielded retires its store before the meeting ends, so nobody yields to it meanwhile. */
#define peer_is_retiring (peer.has_yielded && !peer.leads_alone)
#define rank(i) (has_store(node[i]) * 1000 + node[i].timeline * 10 + node[i].state.lineage * 2 + i)
#define max(a, b) ((a) > (b) -> (a) : (b))

#define copy(to, from) to.lineage = from.lineage; to.in_effect = from.in_effect; to.kept = from.kept; \
    to.revision = from.revision; to.has_user = from.has_user

inline check_owners() {
    assert(!(serves(0) && serves(1)) || could_not_see_peer && (prefers_availability || was_reverted));
    assert(!me.leads_alone || me.state.revision > 0)
}

#define start_timeline(after) me.pending_timeline = after + 1; \
    me.pending_timeline = me.pending_timeline + (RULE(TimelineParity) && me.pending_timeline % 2 != i); \
    could_not_see_peer = !probe_works || peer.pending_timeline != 0

inline replicate() {
    if
    :: !me.leads_alone -> copy(peer.state, me.state)
    :: else
    fi
}

/* The leader merges the state that node `from` offers. */
#define can_merge(from, at) (serves(i) && (from == i || has_quorum) && node[from].unmerged[at].lineage != 0)
#define offered node[from].unmerged[at]
inline merge(from, at) {
    if
    :: includes(me.state.lineage, offered.lineage)
    :: !includes(me.state.lineage, offered.lineage) && includes(offered.lineage, me.state.lineage) &&
            RULE(AdoptNewer) ->
        copy(me.state, offered)
    :: else ->
        me.state.lineage = me.state.lineage | offered.lineage;
        me.state.kept = me.state.kept | (RULE(KeepConflict) -> offered.in_effect | offered.kept : 0);
        me.state.has_user = me.state.has_user && (offered.has_user || !RULE(RemovedAccess));
        me.state.revision =
            (RULE(UniqueRevisions) -> max(me.state.revision, offered.revision) + 1 : me.state.revision)
    fi;
    replicate();
    copy(offered, empty_state)
}

proctype daemon(byte i) {
end:
    do
    /* The peer is gone, or has reported a clean stop. */
    :: d_step {
        me.is_up && !is_busy(me) && (me.store == Voter || me.store == CopyOnly) && !hears(i) && probe_allows &&
            (prefers_availability || me.saw_clean_stop || !RULE(CleanStopOnly)) ->
        start_timeline(me.timeline)
    }
    /* Too few stores are left for a quorum. */
    :: d_step {
        me.is_up && !is_busy(me) && (me.store == Voter || me.store == CopyOnly) &&
            (in_contact && !are_paired && peer.store != Standalone && !is_busy(peer) && rank(i) > rank(1 - i) ||
                !RULE(RecoverWithAll) && !hears(i) && me.store == CopyOnly) ->
        start_timeline(max(me.timeline, peer.timeline))
    }
    :: d_step {
        !RULE(NoEmptyFounding) && in_contact && !has_store(me) && !has_store(peer) && !is_busy(me) ->
        copy(me.state, empty_state);
        start_timeline(0)
    }
    /* The first write of the timeline is on disk. */
    :: d_step {
        me.pending_timeline != 0 && (!me.has_yielded || !RULE(YieldIsFinal)) ->
        me.store = Standalone; me.timeline = me.pending_timeline; me.pending_timeline = 0;
        me.saw_clean_stop = false; me.leads_alone = true;
        check_owners()
    }
    /* A standalone node resumes after a restart, or after it has deferred to its peer. */
    :: d_step {
        me.is_up && me.store == Standalone && !me.leads_alone && !me.has_yielded && probe_allows &&
            !(hears_rival && RULE(DeferToDeafPeer)) ->
        me.leads_alone = true;
        could_not_see_peer = !probe_works || peer.pending_timeline != 0;
        check_owners()
    }
    :: d_step {
        me.leads_alone && hears_rival && !in_contact && RULE(DeferToDeafPeer) -> me.leads_alone = false
    }
    /* The lower timeline decides who leads. If both nodes serve, either may have served for longer. */
    :: d_step {
        in_contact && has_store(peer) && peer.timeline > me.timeline && me.leads_alone && !me.insists &&
            !peer.has_yielded && RULE(ServingSideLeads) ->
        me.insists = true
    }
    :: d_step {
        me.insists && (!in_contact || !has_store(peer) || !has_store(me) || peer.timeline <= me.timeline) ->
        me.insists = false
    }
    /* The heartbeat thread yields, and the Raft thread retires the store later. */
    :: d_step {
        in_contact && has_store(me) && has_store(peer) && !me.has_yielded &&
            (peer.timeline > me.timeline && !me.insists && !peer_is_retiring && !must_insist && RULE(YieldToHigher) ||
                peer.timeline < me.timeline && peer.insists && !peer.has_yielded && RULE(YieldToHigher) ||
                peer.timeline == me.timeline && me.store == Voter && peer.leads_alone &&
                    RULE(DetectDivergence)) ->
        /* A node that serves yields only to one that serves too, or did so when it insisted. */
        assert(!me.leads_alone || peer.leads_alone || peer.insists);
        me.has_yielded = true; me.leads_alone = false;
        assert(!peer.has_yielded || was_reverted)
    }
    :: d_step {
        me.has_yielded ->
        me.has_yielded = false; me.leads_alone = false; me.pending_timeline = 0; me.saw_clean_stop = false;
        me.store = (RULE(KeepUntilReplaced) -> CopyOnly : Nothing)
    }
    /* The leader's snapshot replaces the copy, and both nodes become voters. */
    :: d_step {
        in_contact && !has_store(me) && !is_busy(me) && peer.leads_alone && !peer.has_yielded ->
        if
        :: !includes(peer.state.lineage, me.state.lineage) && RULE(OfferState) ->
            copy(me.unmerged[me.state.lineage - 1], me.state)
        :: else
        fi;
        copy(me.state, peer.state);
        me.timeline = peer.timeline; me.store = Voter; peer.store = Voter; peer.leads_alone = false
    }
    :: d_step { can_merge(0, 0) -> merge(0, 0) }
    :: d_step { can_merge(0, 1) -> merge(0, 1) }
    :: d_step { can_merge(0, 2) -> merge(0, 2) }
    :: d_step { can_merge(1, 0) -> merge(1, 0) }
    :: d_step { can_merge(1, 1) -> merge(1, 1) }
    :: d_step { can_merge(1, 2) -> merge(1, 2) }
    :: d_step { me.saw_clean_stop && hears(i) -> me.saw_clean_stop = false }
    od
}

inline administer(removes_user) {
    has_diverged = has_diverged || me.state.lineage != (1 << change_count) - 1;
    me.state.lineage = me.state.lineage | 1 << change_count;
    me.state.in_effect = me.state.in_effect | 1 << change_count;
    me.state.revision++;
    me.state.has_user = me.state.has_user && !removes_user;
    replicate();
    acknowledged = acknowledged | 1 << change_count;
    user_removal = user_removal | removes_user << change_count;
    acknowledged_revision[change_count] = me.state.revision;
    acknowledged_effect[change_count] = me.state.in_effect;
    change_count++
}

/* A pending write may or may not reach the disk. */
inline power_off() {
    if
    :: me.pending_timeline != 0 -> me.store = Standalone; me.timeline = me.pending_timeline
    :: skip
    fi;
    me.is_up = false; me.leads_alone = false; me.has_yielded = false; me.saw_clean_stop = false;
    me.pending_timeline = 0; me.insists = false
}

inline install_first_state() {
    me.store = Voter; me.timeline = 0;
    copy(me.state, empty_state);
    copy(me.unmerged[0], empty_state); copy(me.unmerged[1], empty_state); copy(me.unmerged[2], empty_state);
    me.state.revision = 1; me.state.has_user = true
}

inline inject_fault() {
    if
    :: me.is_up -> power_off()
    :: me.is_up ->
        peer.saw_clean_stop = hears(1 - i) && are_paired && !me.has_yielded &&
            (me.pending_timeline == 0 || !RULE(NoCleanStopWhileStarting));
        power_off()
    :: !me.is_up && has_store(me) ->
        if
        :: RULE(LastGoodState) -> me.store = CopyOnly
        :: else -> me.store = Nothing; copy(me.state, empty_state)
        fi
    /* The machine is restored from a backup. This destroys the changes that only it had. */
    :: !me.is_up ->
        install_first_state();
        was_reverted = true;
        acknowledged = acknowledged & (peer.state.lineage | peer.unmerged[0].lineage |
            peer.unmerged[1].lineage | peer.unmerged[2].lineage)
    :: network = Connected
    :: network = NoHeartbeats
    :: network = (i == 0 -> Deaf0 : Deaf1)
    :: network = Partitioned
    fi
}

#define is_revision_unique(c) (!(acknowledged & 1 << c) || acknowledged_revision[c] != me.state.revision \
    || acknowledged_effect[c] == me.state.in_effect)

init {
    byte i, fault_count;
    atomic {
        if
        :: prefers_availability = true
        :: prefers_availability = false
        fi;
        for (i : 0 .. 1) { install_first_state(); me.is_up = true; run daemon(i) };
        i = 0
    }
    do
    :: atomic {
        select (i : 0 .. 1);
        if
        :: fault_count < MAX_FAULTS -> fault_count++; inject_fault()
        :: !me.is_up -> me.is_up = true
        :: change_count < MAX_CHANGES && serves(i) -> administer(false)
        :: change_count < MAX_CHANGES && serves(i) && me.state.has_user -> administer(true)
        :: skip
        fi;
        i = 0
    }
    :: break
    od;

    /* The faults persist, and the daemons have done all that they can. */
    atomic {
        timeout;
        assert(!(serves(0) && serves(1)) || !hears(0) && !hears(1));
        assert(serves(0) || serves(1) || !prefers_availability || !node[0].is_up && !node[1].is_up);
        network = Connected; node[0].is_up = true; node[1].is_up = true
    }

    /* The faults have ended, and the pair has settled. */
    atomic {
        timeout;
        assert(has_quorum);
        assert(includes(me.state.in_effect | me.state.kept, acknowledged));
        assert(me.state.kept == 0 || has_diverged);
        assert(!me.state.has_user || (user_removal & acknowledged) == 0);
        assert(is_revision_unique(0) && is_revision_unique(1))
    }
}
