package state

import (
	"maps"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/contract/resources"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// A cordoned worker gets no new leases. The state keeps what the operator has selected, rather than the workers that
// matched at the time, because a worker usually has a new name after its machine has rebooted. A cordon therefore
// applies either to one worker's name, or to a group: all present and future workers on a host, or with some labels.

// IsCordoned reports whether any cordon applies to a worker with the given name, host and labels.
func (s *State) IsCordoned(w model.WorkerID, host string, labels map[string]string) bool {
	return s.IsNameCordoned(w) || FindGroupCordon(s.GroupCordons, host, labels) != nil
}

// IsNameCordoned reports whether a worker is cordoned by its own name.
func (s *State) IsNameCordoned(w model.WorkerID) bool {
	_, found := slices.BinarySearch(s.CordonedWorkers, w)
	return found
}

// HasGroupCordon reports whether exactly this group is cordoned.
func (s *State) HasGroupCordon(group *facts.GroupCordon) bool { return s.groupCordonIndex(group) >= 0 }

func (s *State) groupCordonIndex(group *facts.GroupCordon) int {
	return slices.IndexFunc(s.GroupCordons, func(g *facts.GroupCordon) bool {
		return g.Host == group.Host && maps.Equal(g.Labels, group.Labels)
	})
}

// FindGroupCordon returns the first of the groups that contains a worker with the given host and labels, or nil.
func FindGroupCordon(groups []*facts.GroupCordon, host string, labels map[string]string) *facts.GroupCordon {
	for _, g := range groups {
		matchesHost := g.Host != "" && g.Host == host
		matchesLabels := len(g.Labels) > 0 && resources.ContainsLabels(labels, g.Labels)
		if matchesHost || matchesLabels {
			return g
		}
	}
	return nil
}

func (s *State) applyCordonSet(f *facts.CordonSet) {
	for _, w := range f.Workers {
		if f.Cordoned {
			s.CordonedWorkers = insertSorted(s.CordonedWorkers, model.WorkerID(w))
		} else {
			s.CordonedWorkers = removeSorted(s.CordonedWorkers, model.WorkerID(w))
		}
	}

	for _, group := range f.Groups {
		switch i := s.groupCordonIndex(group); {
		case f.Cordoned && i < 0:
			s.GroupCordons = append(s.GroupCordons, group)
		case !f.Cordoned && i >= 0:
			s.GroupCordons = slices.Delete(s.GroupCordons, i, i+1)
		}
	}
}
