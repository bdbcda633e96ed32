package ledger

import (
	"cmp"
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// A client can attach a key to a submission to make it idempotent. The key outlives its job, so that a repeated
// submission doesn't run the job again even after the job has been forgotten. Such keys are dropped when their own
// retention has passed, or when there are more than MaxSubmissionKeys of them.

// keyExpiryInterval is the shortest interval between searches for expired keys.
const keyExpiryInterval = time.Minute

// expireSubmissionKeys drops the expired submission keys, and returns the time of the next check.
func (l *Ledger) expireSubmissionKeys() (next model.Time) {
	var expired []*state.SubmissionKey
	next = model.Never
	for _, k := range l.state.SubmissionKeys {
		if due := l.keyExpiresAt(k); due <= l.now {
			expired = append(expired, k)
		} else {
			next = min(next, max(due, l.now.Add(keyExpiryInterval)))
		}
	}
	l.dropSubmissionKeys(expired)
	return next
}

// keyExpiresAt returns when a key expires. Its retention begins only when its job is forgotten.
func (l *Ledger) keyExpiresAt(k *state.SubmissionKey) model.Time {
	switch {
	case k.JobForgottenAt == 0:
		return model.Never
	case k.IsClientGenerated:
		return k.JobForgottenAt.Add(l.cfg.TemporaryKeyRetention)
	}
	return k.JobForgottenAt.Add(l.cfg.SubmissionKeyRetention)
}

// pruneSubmissionKeys enforces MaxSubmissionKeys, the limit on the submission keys of forgotten jobs. It drops
// temporary keys first. It then drops the oldest keys of the user with the most keys, so that one user can't push out
// another user's keys.
func (l *Ledger) pruneSubmissionKeys() {
	// Each known job has at most one key, so this difference is a quick lower bound on the keys of forgotten jobs.
	if len(l.state.SubmissionKeys)-len(l.state.Jobs) <= l.cfg.MaxSubmissionKeys {
		return
	}

	type rankedKey struct {
		key           *state.SubmissionKey
		newerKeyCount int // how many newer keys of the same kind the user has
	}
	var temporary, userChosen []rankedKey
	temporaryCountByUser := map[string]int{}
	chosenCountByUser := map[string]int{}
	for _, k := range slices.Backward(l.state.SubmissionKeys) {
		switch {
		case k.JobForgottenAt == 0:
			continue
		case k.IsClientGenerated:
			temporary = append(temporary, rankedKey{key: k, newerKeyCount: temporaryCountByUser[k.User]})
			temporaryCountByUser[k.User]++
		default:
			userChosen = append(userChosen, rankedKey{key: k, newerKeyCount: chosenCountByUser[k.User]})
			chosenCountByUser[k.User]++
		}
	}

	// Put the keys to keep first: every user's newest key, then every user's second newest, and so on.
	staysLonger := func(a, b rankedKey) int {
		return cmp.Or(cmp.Compare(a.newerKeyCount, b.newerKeyCount), cmp.Compare(b.key.Job, a.key.Job))
	}
	slices.SortFunc(userChosen, staysLonger)
	slices.SortFunc(temporary, staysLonger)

	ranked := append(userChosen, temporary...)
	keepCount := l.cfg.MaxSubmissionKeys - l.cfg.MaxSubmissionKeys/pruneHeadroomDivisor
	var excess []*state.SubmissionKey
	for _, r := range ranked[keepCount:] {
		excess = append(excess, r.key)
	}
	l.dropSubmissionKeys(excess)
}

func (l *Ledger) dropSubmissionKeys(keys []*state.SubmissionKey) {
	if len(keys) == 0 {
		return
	}
	dropped := &facts.KeysDropped{}
	for _, k := range keys {
		dropped.Jobs = append(dropped.Jobs, uint64(k.Job))
	}
	slices.Sort(dropped.Jobs)
	l.logFact(dropped)
}
