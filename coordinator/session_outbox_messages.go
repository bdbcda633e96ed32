package coordinator

import (
	"cmp"
	"slices"

	"google.golang.org/protobuf/proto"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A message to a worker consists of orders, such as grants and acknowledgements. While a worker is slow, its outbox
// merges the waiting messages into one, and later splits that into messages of a moderate size. A new field of
// SessionResponse must be added to countOrders, mergeMessages and takeOrdersWithinBudget.

// countOrders returns the number of orders in a message.
func countOrders(m *workpb.SessionResponse) int {
	n := len(m.JobContexts) + len(m.Grants) + len(m.Acks) + len(m.Revokes) +
		len(m.EndedJobs) + len(m.StoppedJobs) + len(m.GrantedPermits) + len(m.EndedStages)
	n += len(m.JobsToMigrate) + len(m.PartnerJobs)
	// The lists of objects count as one order, because they may be longer than the queue's limit.
	if len(m.LocalOutputsToDrop)+len(m.ObjectsToRepair) > 0 {
		n++
	}
	// So do all the fields that are not lists, because merging replaces their values.
	hasText := m.Warning != "" || m.StoreProbe != ""
	if m.Attached != nil || m.Bans != nil || m.AckedHeartbeat != 0 || m.Drain || hasText {
		n++
	}
	return n
}

// reopensEndedJob reports whether m announces the end of a job, and the later message gives the worker a part in that
// job. Two such messages can't be merged: a worker handles a message's ended jobs last, so it would drop the
// reopened job.
func reopensEndedJob(m, later *workpb.SessionResponse) bool {
	hasEnded := func(job uint64) bool { return slices.Contains(m.EndedJobs, job) }
	return slices.ContainsFunc(later.PartnerJobs, hasEnded) ||
		slices.ContainsFunc(later.JobContexts, func(c *workpb.JobContext) bool { return hasEnded(c.GetJob()) })
}

// mergeMessages appends a later message to m.
func mergeMessages(m, later *workpb.SessionResponse) {
	m.Attached = cmp.Or(later.Attached, m.Attached)
	m.AckedHeartbeat = max(m.AckedHeartbeat, later.AckedHeartbeat)
	m.Drain = m.Drain || later.Drain
	m.Warning = cmp.Or(later.Warning, m.Warning)
	m.StoreProbe = cmp.Or(later.StoreProbe, m.StoreProbe)
	m.Bans = cmp.Or(later.Bans, m.Bans)
	m.DrainTimeout = cmp.Or(later.DrainTimeout, m.DrainTimeout)

	m.JobContexts = append(m.JobContexts, later.JobContexts...)
	m.Grants = append(m.Grants, later.Grants...)
	m.Acks = append(m.Acks, later.Acks...)
	m.Revokes = append(m.Revokes, later.Revokes...)
	m.GrantedPermits = append(m.GrantedPermits, later.GrantedPermits...)
	m.EndedStages = append(m.EndedStages, later.EndedStages...)
	m.JobsToMigrate = append(m.JobsToMigrate, later.JobsToMigrate...)
	m.PartnerJobs = append(m.PartnerJobs, later.PartnerJobs...)
	m.ObjectsToRepair = append(m.ObjectsToRepair, later.ObjectsToRepair...)
	m.LocalOutputsToDrop = append(m.LocalOutputsToDrop, later.LocalOutputsToDrop...)
	m.StoppedJobs = append(m.StoppedJobs, later.StoppedJobs...)
	m.EndedJobs = append(m.EndedJobs, later.EndedJobs...)
}

// Estimated sizes of orders in bytes, without their variable parts.
const (
	itemOverheadBytes   = 64
	estimatedLeaseBytes = 160
	estimatedSplitBytes = 96
	maxJobIDBytes       = 10 // the longest varint
)

// takeOrdersWithinBudget removes orders from the front of m, and returns them as a new message. budgetBytes is the
// approximate size of that message in bytes. Contexts are taken before their grants, grants before their
// revocations, and ended jobs last.
func takeOrdersWithinBudget(m *workpb.SessionResponse, budgetBytes int) (first *workpb.SessionResponse) {
	// These fields are small, and always move to the first message.
	first = &workpb.SessionResponse{
		Attached:       m.Attached,
		AckedHeartbeat: m.AckedHeartbeat,
		Drain:          m.Drain,
		DrainTimeout:   m.DrainTimeout,
		Warning:        m.Warning,
		StoreProbe:     m.StoreProbe,
		Bans:           m.Bans,
		GrantedPermits: m.GrantedPermits,
		EndedStages:    m.EndedStages,
		JobsToMigrate:  m.JobsToMigrate,
	}
	m.Attached = nil
	m.AckedHeartbeat = 0
	m.Drain = false
	m.DrainTimeout = nil
	m.Warning = ""
	m.StoreProbe = ""
	m.Bans = nil
	m.GrantedPermits = nil
	m.EndedStages = nil
	m.JobsToMigrate = nil

	first.Acks, m.Acks = takeWithinBudget(&budgetBytes, m.Acks, ackSize)
	// Take the stopped jobs before the grants, because a job's stop must arrive before the grants of its retry.
	first.StoppedJobs, m.StoppedJobs = takeWithinBudget(&budgetBytes, m.StoppedJobs, jobIDSize)
	first.PartnerJobs, m.PartnerJobs = takeWithinBudget(&budgetBytes, m.PartnerJobs, jobIDSize)
	first.JobContexts, m.JobContexts = takeWithinBudget(&budgetBytes, m.JobContexts, contextSize)
	first.Grants, m.Grants = takeWithinBudget(&budgetBytes, m.Grants, leaseSize)
	first.Revokes, m.Revokes = takeWithinBudget(&budgetBytes, m.Revokes, revokeSize)
	first.EndedJobs, m.EndedJobs = takeWithinBudget(&budgetBytes, m.EndedJobs, jobIDSize)
	first.LocalOutputsToDrop, m.LocalOutputsToDrop = takeWithinBudget(&budgetBytes, m.LocalOutputsToDrop, objectNameSize)
	first.ObjectsToRepair, m.ObjectsToRepair = takeWithinBudget(&budgetBytes, m.ObjectsToRepair, objectNameSize)
	return first
}

// takeWithinBudget takes items from the front of a list until *budgetBytes is used up. If a list doesn't fit
// completely, later calls with the same budget take nothing.
func takeWithinBudget[T any](budgetBytes *int, list []T, size func(T) int) (first, rest []T) {
	for i := range list {
		if *budgetBytes <= 0 {
			return list[:i:i], list[i:]
		}
		*budgetBytes -= size(list[i])
	}
	return list, nil
}

func ackSize(a *workpb.OutcomeAck) int { return itemOverheadBytes + len(a.RefusalReason) }

// contextSize returns the size of a context. It computes the size only once, because many messages share the
// context and it never changes.
func contextSize(c *workpb.JobContext) int {
	return itemOverheadBytes + proto.MarshalOptions{UseCachedSize: true}.Size(c)
}

func leaseSize(l *workpb.Lease) int {
	// A typical lease is small, so skip measuring it.
	if len(l.Splits) <= 1 && len(l.Inputs)+len(l.TableOutputs) == 0 {
		return estimatedLeaseBytes + len(l.Splits)*estimatedSplitBytes
	}
	return proto.Size(l)
}

func revokeSize(r *workpb.Revoke) int { return itemOverheadBytes + len(r.Reason) }

func jobIDSize(uint64) int { return maxJobIDBytes }

func objectNameSize(object string) int { return len(object) }
