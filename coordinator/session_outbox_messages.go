package coordinator

import (
	"cmp"
	"slices"

	"google.golang.org/protobuf/proto"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// countItems returns the number of items in a message.
func countItems(m *workpb.SessionResponse) int {
	n := len(m.Jobs) + len(m.Grants) + len(m.Acks) + len(m.Revokes) +
		len(m.EndedJobs) + len(m.StoppedJobs) + len(m.Permits) + len(m.EndedStages)
	n += len(m.Migrate) + len(m.PartnerJobs)
	// The lists of objects count as one item, because they may be longer than the queue's limit.
	if len(m.DropHeld)+len(m.Repair) > 0 {
		n++
	}
	if m.Attached != nil || m.Bans != nil || m.Heartbeat != 0 || m.Drain || m.Warning+m.StoreProbe != "" {
		n++
	}
	return n
}

// reopensJob reports whether m announces the end of a job, and the later message gives the worker a part in that
// job. Two such messages can't be merged: a worker handles a message's ended jobs last, so it would drop the
// reopened job.
func reopensJob(m, later *workpb.SessionResponse) bool {
	hasEnded := func(job uint64) bool { return slices.Contains(m.EndedJobs, job) }
	return slices.ContainsFunc(later.PartnerJobs, hasEnded) ||
		slices.ContainsFunc(later.Jobs, func(c *workpb.JobContext) bool { return hasEnded(c.GetJob()) })
}

// joinMessages appends a later message to m.
func joinMessages(m, later *workpb.SessionResponse) {
	if later.Attached != nil {
		m.Attached = later.Attached
	}
	m.Heartbeat = max(m.Heartbeat, later.Heartbeat)
	m.Drain = m.Drain || later.Drain
	m.Warning = cmp.Or(later.Warning, m.Warning)
	m.StoreProbe = cmp.Or(later.StoreProbe, m.StoreProbe)
	m.Bans = cmp.Or(later.Bans, m.Bans)
	if later.DrainWithin != nil {
		m.DrainWithin = later.DrainWithin
	}
	m.Jobs = append(m.Jobs, later.Jobs...)
	m.Grants = append(m.Grants, later.Grants...)
	m.Acks = append(m.Acks, later.Acks...)
	m.Revokes = append(m.Revokes, later.Revokes...)
	m.Permits = append(m.Permits, later.Permits...)
	m.EndedStages = append(m.EndedStages, later.EndedStages...)
	m.Migrate = append(m.Migrate, later.Migrate...)
	m.PartnerJobs = append(m.PartnerJobs, later.PartnerJobs...)
	m.Repair = append(m.Repair, later.Repair...)
	m.DropHeld = append(m.DropHeld, later.DropHeld...)
	m.StoppedJobs = append(m.StoppedJobs, later.StoppedJobs...)
	m.EndedJobs = append(m.EndedJobs, later.EndedJobs...)
}

// Estimated sizes of items in bytes, without their variable parts.
const (
	fixedBytes = 64
	leaseBytes = 160
	splitBytes = 96
)

// splitMessage removes items from the front of m, and returns them as a new message. The argument room is the
// approximate size of that message in bytes. Contexts are taken before their grants, grants before their
// revocations, and ended jobs last.
func splitMessage(m *workpb.SessionResponse, room int) (first *workpb.SessionResponse) {
	first = &workpb.SessionResponse{Attached: m.Attached, Heartbeat: m.Heartbeat, Drain: m.Drain, DrainWithin: m.DrainWithin}
	m.Attached = nil
	m.Heartbeat = 0
	m.Drain = false
	m.DrainWithin = nil
	first.Warning = m.Warning
	m.Warning = ""
	first.StoreProbe = m.StoreProbe
	m.StoreProbe = ""
	first.Bans = m.Bans
	m.Bans = nil
	first.Permits = m.Permits
	m.Permits = nil
	first.EndedStages = m.EndedStages
	m.EndedStages = nil
	first.Migrate = m.Migrate
	m.Migrate = nil
	first.Acks, m.Acks = takeFront(&room, m.Acks, ackSize)
	// Take the stopped jobs before the grants, because a job's stop must arrive before the grants of its retry.
	first.StoppedJobs, m.StoppedJobs = takeFront(&room, m.StoppedJobs, jobSize)
	first.PartnerJobs, m.PartnerJobs = takeFront(&room, m.PartnerJobs, jobSize)
	first.Jobs, m.Jobs = takeFront(&room, m.Jobs, contextSize)
	first.Grants, m.Grants = takeFront(&room, m.Grants, leaseSize)
	first.Revokes, m.Revokes = takeFront(&room, m.Revokes, revokeSize)
	first.EndedJobs, m.EndedJobs = takeFront(&room, m.EndedJobs, jobSize)
	first.DropHeld, m.DropHeld = takeFront(&room, m.DropHeld, nameSize)
	first.Repair, m.Repair = takeFront(&room, m.Repair, nameSize)
	return first
}

// takeFront takes items from the front of a list until the byte budget *room is used up. If a list doesn't fit
// completely, later calls with the same budget take nothing.
func takeFront[T any](room *int, list []T, size func(T) int) (first, rest []T) {
	for i := range list {
		if *room <= 0 {
			return list[:i:i], list[i:]
		}
		*room -= size(list[i])
	}
	return list, nil
}

func ackSize(a *workpb.OutcomeAck) int { return fixedBytes + len(a.Refused) }

// contextSize returns the size of a context. It computes the size only once, because many messages share the
// context and it never changes.
func contextSize(c *workpb.JobContext) int {
	return fixedBytes + proto.MarshalOptions{UseCachedSize: true}.Size(c)
}

func leaseSize(l *workpb.Lease) int {
	// A typical lease is small, so skip measuring it.
	if len(l.Splits) <= 1 && len(l.Inputs)+len(l.Tables) == 0 {
		return leaseBytes + len(l.Splits)*splitBytes
	}
	return proto.Size(l)
}

func revokeSize(r *workpb.Revoke) int { return fixedBytes + len(r.Reason) }

func jobSize(uint64) int { return 10 }

func nameSize(object string) int { return len(object) }
