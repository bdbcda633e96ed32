package e2e

import (
	"slices"
	"strings"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
)

// This file decides which failures and failovers the documentation predicts. All others fail the chaos test.

// chaosWave is a set of simultaneous faults, including the permanent one.
type chaosWave struct {
	faults      []targetedFault
	hadFailover bool
	began       time.Time
	recovered   time.Time // when the cluster was healthy again after the repair
}

// failedCommand is a "submit --wait" that has exited with status 1.
type failedCommand struct {
	kind, jobName string
	stderr        string
	began, ended  time.Time
}

// findPrediction returns the documented reason for a command's failure, or "" if there is none. Both the message and
// the faults at that time must fit. The job is nil if the cluster has never accepted it.
//
// Abandoned transfers and lost workers are deliberately no reason. Only w3 stays broken for long enough to use up a
// batch's retries or its ten losses, and one broken host must not fail a job.
func findPrediction(c failedCommand, job *pb.Job, waves []chaosWave) string {
	printed := func(text string) bool { return strings.Contains(c.stderr, text) }
	anyWave := func(since, until time.Time, matches func(chaosWave) bool) bool {
		return slices.ContainsFunc(waves, func(w chaosWave) bool { return w.began.Before(until) && w.recovered.After(since) && matches(w) })
	}

	switch {
	// cluster.md, "When the coordinator fails". The second message results from a reset just after the handshake.
	case job == nil && !printed("waiting for the coordinator") && (printed("no coordinator answers") || printed("server preface")):
		if anyWave(c.began, c.ended, chaosWave.cutsOffClient) {
			return "a new command reaches no coordinator"
		}
	// cluster.md, "Uploads".
	case printed("although small requests arrive") && c.ended.Sub(c.began) >= time.Minute:
		if anyWave(c.began, c.ended, func(w chaosWave) bool { return w.separates("client", "leader") }) {
			return "an upload keeps breaking"
		}
	// failures.md, "Failures on several hosts". What counts is the choice of hosts for the last attempt.
	case job.GetFailureClass() == pb.OutcomeClass_OUTCOME_CLASS_UNAVAILABLE && printed("input/output error"):
		const maxAttemptTime = 5 * time.Second
		ended := job.GetEnded().AsTime()
		if anyWave(ended.Add(-maxAttemptTime), ended, chaosWave.allowsInputFailure) {
			return "only hosts with I/O errors were available"
		}
		// "Where a retry runs": a retry waits only so long for a host that the stream occupies.
		if ended.Sub(job.GetSubmitted().AsTime()) >= time.Minute && anyWave(c.began, ended, chaosWave.breaksInput) {
			return "a retry returned to a host with I/O errors after a minute"
		}
	}
	return ""
}

func (w chaosWave) cutsOffClient() bool {
	return w.separates("client", "leader") && w.separates("client", "standby")
}

func (w chaosWave) breaksInput() bool {
	return w.breaks("w1", inputLayer) || w.breaks("w3", inputLayer)
}

// allowsInputFailure reports whether all attempts of a batch may meet an I/O error. That happens if two hosts are
// broken, or if the broken host is the only one that is attached, as it can be just after a failover.
func (w chaosWave) allowsInputFailure() bool {
	breaksBoth := w.breaks("w1", inputLayer) && w.breaks("w3", inputLayer)
	return breaksBoth || w.breaksInput() && (w.hadFailover || !w.leaderHasHealthyWorker())
}

// allowsFailover reports whether the leader may be replaced. It must stay while it has its store and a worker,
// whatever happens to the standby (cluster.md, "Standbys").
func (w chaosWave) allowsFailover() bool {
	return w.breaks("leader", storeLayer) || w.breaks(bothCoordinators, storeLayer) || !w.leaderHasHealthyWorker()
}

func (w chaosWave) leaderHasHealthyWorker() bool {
	return slices.ContainsFunc([]string{"w1", "w2", "w3"}, func(worker string) bool {
		return !w.separates(worker, "leader") && !w.breaks(worker, inputLayer)
	})
}

// breaks reports whether a target has a fault in a layer.
func (w chaosWave) breaks(target string, layer faultLayer) bool {
	return slices.ContainsFunc(w.faults, func(f targetedFault) bool { return f.target == target && f.layer == layer })
}

// separates reports whether calls between two targets may fail. A slow link is no excuse for that.
func (w chaosWave) separates(a, b string) bool {
	return slices.ContainsFunc(w.faults, func(f targetedFault) bool {
		switch f.layer {
		case peerLayer:
			return f.target == a && f.peer == b || f.target == b && f.peer == a
		case processLayer, linkLayer:
			return (f.target == a || f.target == b) && f.name != slowLink
		}
		return false
	})
}
