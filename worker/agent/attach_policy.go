package agent

import (
	"bytes"

	"github.com/millrace/millrace/worker/session"
)

// AttachPolicy decides which coordinators a worker may attach to. In each method, remote is the remote address of the
// session's connection. The methods must not block or call the agent.
type AttachPolicy interface {
	// ExpectedLogName returns the name of the log that the coordinator must lead, or nil if any log is acceptable.
	ExpectedLogName(remote string) []byte
	// RecordAttach records that the coordinator, which leads the given term of a log, has accepted the worker.
	RecordAttach(remote string, log []byte, term uint64)
	// RecordRedirect records that the coordinator has named another one as the leader.
	RecordRedirect(remote, leader string)
}

// attachToAnyPolicy is the AttachPolicy of a worker that accepts any coordinator.
type attachToAnyPolicy struct{}

func (attachToAnyPolicy) ExpectedLogName(string) []byte       { return nil }
func (attachToAnyPolicy) RecordAttach(string, []byte, uint64) {}
func (attachToAnyPolicy) RecordRedirect(string, string)       {}

// NotifyLeaderElected reports that a leader was elected for a term of a log. If the worker is connected to the leader
// of an earlier term of the same log, it disconnects, because that leader may not have noticed that it was deposed.
func (a *Agent) NotifyLeaderElected(log []byte, term uint64) {
	a.runLocked(func() {
		if a.lastCoordinatorLogName == nil || bytes.Equal(log, a.lastCoordinatorLogName) {
			a.stepSession(session.LeaderElected{Term: term})
		}
	})
}
