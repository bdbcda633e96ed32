package coordinator

import (
	"maps"
	"slices"
	"strings"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/resources"
	"github.com/millrace/millrace/internal/contract/rpc"
)

// An operator chooses the workers to drain or cordon with a selector, which lists names and labels. A worker is
// selected if the selector names it or its host, or if it has all of the labels. A name that matches nothing is an
// error, since it is probably mistyped, whereas labels may match no worker. fleet_cordon.go explains how a
// cordon also applies to later workers.

// Limits of operators' requests.
const (
	maxSelectorNames  = 10_000
	maxSuggestedNames = 8
)

func checkSelector(selector *pb.WorkerSelector) error {
	switch {
	case len(selector.GetNames()) == 0 && len(selector.GetLabels()) == 0:
		return rpc.InvalidFieldf("workers", "the request names no worker: give names, or labels that they carry")
	case len(selector.GetNames()) > maxSelectorNames:
		return rpc.InvalidFieldf("workers.names", "the request names %d workers; at most %d are allowed", len(selector.GetNames()), maxSelectorNames)
	case len(selector.GetLabels()) > jobspec.MaxLabels:
		return rpc.InvalidFieldf("workers.labels", "the request names %d labels; at most %d are allowed", len(selector.GetLabels()), jobspec.MaxLabels)
	}
	for name, value := range selector.GetLabels() {
		if max(len(name), len(value)) > jobspec.MaxLabelBytes {
			return rpc.InvalidFieldf("workers.labels", "a label's name and value may each have at most %d bytes", jobspec.MaxLabelBytes)
		}
	}
	return nil
}

// selectableWorkers returns the workers that can take an operator's order. A dead worker is left out unless it is
// cordoned, because a cordon outlives its worker.
func (l *leader) selectableWorkers() []placement.WorkerView {
	return slices.DeleteFunc(l.ledger.WorkerViews(l.now), func(v placement.WorkerView) bool {
		_, dead := l.ledger.DeadWorkerView(v.Worker.ID, l.now)
		return dead && !v.IsCordoned
	})
}

// selectWorkers returns the workers that match a selector, sorted by name. A name that matches no worker is treated as
// a host name, and selects all workers on that host.
func selectWorkers(selector *pb.WorkerSelector, workers []placement.WorkerView) ([]model.WorkerID, error) {
	unmatchedNames := make(map[string]bool)
	for _, name := range selector.GetNames() {
		unmatchedNames[name] = true
	}
	hostNames := maps.Clone(unmatchedNames)
	for _, w := range workers {
		delete(hostNames, string(w.Worker.ID))
	}
	delete(hostNames, "") // absent workers have an empty host name, which must not match any selector

	var ids []model.WorkerID
	for _, w := range workers {
		name, host := string(w.Worker.ID), string(w.Host)
		if unmatchedNames[name] || hostNames[host] || matchesLabels(w.Labels, selector.GetLabels()) {
			ids = append(ids, w.Worker.ID)
			delete(unmatchedNames, name)
			if hostNames[host] {
				delete(unmatchedNames, host)
			}
		}
	}

	for _, name := range selector.GetNames() {
		if unmatchedNames[name] {
			return nil, unknownWorkerError(name, workers)
		}
	}
	return ids, nil
}

func unknownWorkerError(name string, workers []placement.WorkerView) error {
	return rpc.Errorf(api.NotFound, "there is no worker %q, or it is dead; %s",
		protocol.Truncate(name, maxQuotedNameBytes), suggestWorkerNames(name, workers))
}

// matchesLabels reports whether a worker has all of the given labels. An empty set of labels matches no worker.
func matchesLabels(workerLabels, labels map[string]string) bool {
	return len(labels) > 0 && resources.ContainsLabels(workerLabels, labels)
}

// suggestWorkerNames returns a suggestion for a mistyped worker name. It lists the workers whose names share the
// longest prefix with that name.
func suggestWorkerNames(name string, workers []placement.WorkerView) string {
	if len(workers) == 0 {
		return "none is known"
	}

	names := make([]string, len(workers))
	for i, v := range workers {
		names[i] = string(v.Worker.ID)
	}
	slices.SortStableFunc(names, func(a, b string) int { return commonPrefixLength(name, b) - commonPrefixLength(name, a) })

	if len(names) > maxSuggestedNames {
		return "similar names are " + strings.Join(names[:maxSuggestedNames], ", ")
	}
	return "known are " + strings.Join(names, ", ")
}

// commonPrefixLength returns the length of the common prefix of two strings.
func commonPrefixLength(a, b string) int {
	n := 0
	for n < min(len(a), len(b)) && a[n] == b[n] {
		n++
	}
	return n
}
