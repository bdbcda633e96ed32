package kubernetes

import (
	"cmp"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/millrace/millrace/internal/client/pool"
)

const (
	workerContainerName = "worker"
	// reasonNoPod is the Allocation.Reason for a Job whose pod Kubernetes has not created yet.
	reasonNoPod = "no pod yet"
)

// These types mirror the objects of the Kubernetes API, with only the fields that the launcher reads.
type (
	objectMeta struct {
		Name, UID           string
		CreationTimestamp   time.Time
		DeletionTimestamp   time.Time // the end of the grace period; zero unless the object is being deleted
		Labels, Annotations map[string]string
	}
	statusReason struct{ Reason, Message string }
	condition    struct {
		Type, Status string
		statusReason
	}
	job struct {
		Metadata objectMeta
		Status   struct{ Conditions []condition }
	}
	pod struct {
		Metadata objectMeta
		Status   struct {
			Phase string
			statusReason
			Conditions                               []condition
			InitContainerStatuses, ContainerStatuses []containerStatus
		}
	}
	containerStatus struct {
		Name  string
		State struct {
			Waiting    statusReason
			Terminated struct {
				statusReason
				ExitCode   int
				FinishedAt time.Time
			}
		}
	}
)

func (r statusReason) summary() string { return strings.Trim(r.Reason+": "+r.Message, ": ") }

// toAllocation converts a Job to an allocation. The parameter p is the Job's pod, or nil if it has none.
func (j job) toAllocation(p *pod) pool.Allocation {
	a := pool.Allocation{ID: j.Metadata.Name, WorkerName: j.Metadata.Name}
	switch {
	case p == nil && slices.ContainsFunc(j.Status.Conditions, condition.isTerminal):
		a.State = pool.Ended
		a.Reason = "its pod was deleted"
	case p == nil:
		a.State = pool.Pending
		a.Reason = reasonNoPod
	case p.isPastDeletionDeadline():
		a.State = pool.Ended
		a.Reason = "its pod was deleted"
	case p.Status.Phase == "Pending":
		a.State = pool.Pending
		a.Reason = p.pendingReason()
	case p.Status.Phase == "Succeeded", p.Status.Phase == "Failed", p.outlivesWorker():
		a.State = pool.Ended
		a.Reason = p.endReason()
	default:
		a.State = pool.Running
	}

	isDeleted := p == nil || !p.Metadata.DeletionTimestamp.IsZero()
	a.WasRevoked = a.State == pool.Ended && isDeleted
	return a
}

func (c condition) isTerminal() bool {
	return c.Status == "True" && slices.Contains([]string{"Complete", "Failed"}, c.Type)
}

// isPastDeletionDeadline reports whether a deleted pod is past its grace period. This check is needed because a pod on
// a dead node stays Running forever.
func (p *pod) isPastDeletionDeadline() bool {
	end := p.Metadata.DeletionTimestamp
	return !end.IsZero() && time.Now().After(end)
}

// outlivesWorker reports whether the worker's container has ended while another container, such as an injected
// proxy sidecar, keeps the pod running.
func (p *pod) outlivesWorker() bool {
	all := p.Status.ContainerStatuses
	isEndedWorker := func(c containerStatus) bool {
		return c.Name == workerContainerName && !c.State.Terminated.FinishedAt.IsZero()
	}
	return p.Status.Phase == "Running" && len(all) > 1 && slices.ContainsFunc(all, isEndedWorker)
}

func (p *pod) containerStatuses() []containerStatus {
	return slices.Concat(p.Status.InitContainerStatuses, p.Status.ContainerStatuses)
}

// pendingReason explains why a pod has not started: either it can't be scheduled, or a container is waiting.
func (p *pod) pendingReason() string {
	for _, c := range p.Status.Conditions {
		if c.Type == "PodScheduled" && c.Status == "False" {
			// Keep only the first sentence. The later sentences just list the remedies that the scheduler has
			// tried.
			first, _, _ := strings.Cut(c.summary(), ". ")
			return first
		}
	}

	for _, c := range p.containerStatuses() {
		if reason := c.State.Waiting.summary(); reason != "" {
			return reason
		}
	}
	return ""
}

// endReason explains why a pod has ended. It returns "" after a clean exit.
func (p *pod) endReason() string {
	if p.Status.Reason != "" { // such as Evicted
		return p.Status.summary()
	}

	for _, c := range p.containerStatuses() {
		switch end := c.State.Terminated; {
		case end.Reason == "OOMKilled":
			return "OOMKilled: raise the pool's resources.limits.memory"
		case end.ExitCode != 0:
			return cmp.Or(lastLogMessage(end.Message), fmt.Sprintf("exit status %d", end.ExitCode))
		}
	}
	return ""
}

// lastLogMessage returns the last line of a log. If the line is JSON, it returns only the message in it.
func lastLogMessage(log string) string {
	log = strings.TrimSpace(log)
	line := log[strings.LastIndexByte(log, '\n')+1:]

	var entry struct{ Msg, Error string }
	if json.Unmarshal([]byte(line), &entry) != nil || entry.Msg == "" {
		return line
	}
	return strings.TrimSuffix(entry.Msg+": "+entry.Error, ": ")
}
