package kubernetes

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/millrace/millrace/internal/client/pool"
)

const (
	workerContainer = "worker"
	// noPod is the Allocation.Reason for a Job whose pod Kubernetes has not created yet.
	noPod = "no pod yet"
)

// These types mirror the objects of the Kubernetes API, with only the fields that the launcher reads.
type (
	metadata struct {
		Name, UID, ResourceVersion string
		CreationTimestamp          time.Time
		DeletionTimestamp          time.Time // the end of the grace period; zero unless the object is being deleted
		Labels, Annotations        map[string]string
	}
	cause     struct{ Reason, Message string }
	condition struct {
		Type, Status string
		cause
	}
	job struct {
		Metadata metadata
		Status   struct{ Conditions []condition }
	}
	pod struct {
		Metadata metadata
		Status   struct {
			Phase string
			cause
			Conditions                               []condition
			InitContainerStatuses, ContainerStatuses []container
		}
	}
	container struct {
		Name  string
		State struct {
			Waiting    cause
			Terminated struct {
				cause
				ExitCode   int
				FinishedAt time.Time
			}
		}
	}
)

func (c cause) text() string { return strings.Trim(c.Reason+": "+c.Message, ": ") }

// allocation converts a Job to an allocation. The parameter p is the Job's pod, or nil if it has none.
func (j job) allocation(p *pod) pool.Allocation {
	a := pool.Allocation{ID: j.Metadata.Name, Worker: j.Metadata.Name}
	switch {
	case p == nil && slices.ContainsFunc(j.Status.Conditions, condition.endsJob):
		a.State = pool.Ended
		a.Reason = "its pod was deleted"
	case p == nil:
		a.State = pool.Pending
		a.Reason = noPod
	case p.isOverdue():
		a.State = pool.Ended
		a.Reason = "its pod was deleted"
	case p.Status.Phase == "Pending":
		a.State = pool.Pending
		a.Reason = p.whyPending()
	case p.Status.Phase == "Succeeded", p.Status.Phase == "Failed", p.outlivesWorker():
		a.State = pool.Ended
		a.Reason = p.whyEnded()
	default:
		a.State = pool.Running
	}
	isDeleted := p == nil || !p.Metadata.DeletionTimestamp.IsZero()
	a.Revoked = a.State == pool.Ended && isDeleted
	return a
}

func (c condition) endsJob() bool {
	return c.Status == "True" && slices.Contains([]string{"Complete", "Failed"}, c.Type)
}

// isOverdue reports whether a deleted pod is past its grace period. This check is needed because a pod on a dead
// node stays Running forever.
func (p *pod) isOverdue() bool {
	end := p.Metadata.DeletionTimestamp
	return !end.IsZero() && time.Now().After(end)
}

// outlivesWorker reports whether the worker's container has ended while another container, such as an injected
// proxy sidecar, keeps the pod running.
func (p *pod) outlivesWorker() bool {
	all := p.Status.ContainerStatuses
	isEndedWorker := func(c container) bool { return c.Name == workerContainer && !c.State.Terminated.FinishedAt.IsZero() }
	return p.Status.Phase == "Running" && len(all) > 1 && slices.ContainsFunc(all, isEndedWorker)
}

func (p *pod) containers() []container {
	return slices.Concat(p.Status.InitContainerStatuses, p.Status.ContainerStatuses)
}

func (p *pod) whyPending() string {
	for _, c := range p.Status.Conditions {
		if c.Type == "PodScheduled" && c.Status == "False" {
			// Keep only the first sentence. The later sentences just list the remedies that the scheduler has
			// tried.
			first, _, _ := strings.Cut(c.text(), ". ")
			return first
		}
	}
	for _, c := range p.containers() {
		if reason := c.State.Waiting.text(); reason != "" {
			return reason
		}
	}
	return ""
}

func (p *pod) whyEnded() string {
	if p.Status.Reason != "" { // such as Evicted
		return p.Status.text()
	}
	for _, c := range p.containers() {
		switch end := c.State.Terminated; {
		case end.Reason == "OOMKilled":
			return "OOMKilled: give workers more memory with --resources"
		case end.ExitCode != 0:
			log := strings.TrimSpace(end.Message)
			return cmp.Or(log[strings.LastIndexByte(log, '\n')+1:], fmt.Sprintf("exit status %d", end.ExitCode))
		}
	}
	return ""
}
