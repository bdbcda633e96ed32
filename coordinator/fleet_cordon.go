package coordinator

import (
	"context"
	"slices"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/internal/contract/rpc"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// A cordon stores the operator's selector, so that it also applies to workers that attach later. This file translates
// a selector into the ledger's entries: workers' names, and groups, each of which is a host or a set of labels.
//
// A name must match a known worker, a known host or an existing cordon. This tells workers from hosts and catches typing
// errors, and it also bounds the entry's size, because names and hosts are limited when a worker attaches. Labels may
// match no worker yet, so checkSelector limits their size.

// CordonWorkers stops granting new leases to the selected workers, including those that attach later.
func (s *fleetService) CordonWorkers(ctx context.Context, r *pb.CordonWorkersRequest) (*pb.CordonWorkersResponse, error) {
	workers, err := s.setCordoned(ctx, r.GetWorkers(), true)
	return &pb.CordonWorkersResponse{Workers: workers}, err
}

// UncordonWorkers gives workers leases again.
func (s *fleetService) UncordonWorkers(ctx context.Context, r *pb.UncordonWorkersRequest) (*pb.UncordonWorkersResponse, error) {
	workers, err := s.setCordoned(ctx, r.GetWorkers(), false)
	return &pb.UncordonWorkersResponse{Workers: workers}, err
}

// setCordoned adds or lifts cordons, and returns the new views of the selected workers.
func (s *fleetService) setCordoned(ctx context.Context, selector *pb.WorkerSelector, cordoned bool) ([]*pb.Worker, error) {
	if err := checkSelector(selector); err != nil {
		return nil, err
	}

	return runOnEventLoopAsLeader(ctx, s.c, func(l *leader) ([]*pb.Worker, error) {
		selectable := l.selectableWorkers()
		names, groups, err := l.resolveCordonSelector(selector, selectable)
		if err != nil {
			return nil, err
		}

		selected := slices.DeleteFunc(selectable, func(w placement.WorkerView) bool {
			_, isNamed := slices.BinarySearch(names, w.Worker.ID)
			return !isNamed && state.FindGroupCordon(groups, w.Host, w.Labels) == nil
		})
		var ids []model.WorkerID
		for _, w := range selected {
			ids = append(ids, w.Worker.ID)
		}

		event := ledger.WorkersCordoned{Workers: names, Groups: groups, Cordoned: cordoned}
		if !cordoned {
			// Uncordoning a group also lifts the cordons on its workers' names.
			event.Workers = ids
			event.Groups = slices.DeleteFunc(groups, func(g *facts.GroupCordon) bool { return !l.ledger.State().HasGroupCordon(g) })
			if err := l.checkNoWiderCordon(selected, event.Groups); err != nil {
				return nil, err
			}
		}

		if l.applyEvent(event).Code == ledger.ResponseLimitReached {
			return nil, rpc.Errorf(api.Full, "too many workers, hosts or labels are cordoned; uncordon the ones that no longer exist")
		}
		l.logger.Info("workers are cordoned or uncordoned", "workers", ids, "groups", event.Groups, "cordoned", cordoned)
		return l.buildWorkerViews(ids), nil
	})
}

// resolveCordonSelector splits a selector into sorted workers' names and groups. If a worker and a host share a name, it
// selects the worker, and also the host if that host is already cordoned. The hosts of dead workers count as known, so
// that an operator can cordon a machine while it is down.
func (l *leader) resolveCordonSelector(
	selector *pb.WorkerSelector, selectable []placement.WorkerView,
) (names []model.WorkerID, groups []*facts.GroupCordon, err error) {
	isWorkerName := make(map[string]bool)
	for _, w := range selectable {
		isWorkerName[string(w.Worker.ID)] = true
	}
	isHostName := make(map[string]bool)
	for _, w := range l.ledger.WorkerViewsIncludingDead(l.now) {
		isHostName[w.Host] = w.Host != ""
	}

	for _, name := range slices.Compact(slices.Sorted(slices.Values(selector.GetNames()))) {
		host := &facts.GroupCordon{Host: name}
		if isWorkerName[name] {
			names = append(names, model.WorkerID(name))
		}
		switch {
		case l.ledger.State().HasGroupCordon(host), isHostName[name] && !isWorkerName[name]:
			groups = append(groups, host)
		case !isWorkerName[name]:
			return nil, nil, unknownWorkerError(name, selectable)
		}
	}

	if len(selector.GetLabels()) > 0 {
		groups = append(groups, &facts.GroupCordon{Labels: selector.GetLabels()})
	}
	return names, groups, nil
}

// checkNoWiderCordon returns an error if a worker that is to be uncordoned would stay cordoned as part of a group. It
// exempts the workers of the groups that are being lifted, because two overlapping cordons would otherwise protect
// each other.
func (l *leader) checkNoWiderCordon(workers []placement.WorkerView, lifted []*facts.GroupCordon) error {
	for _, w := range workers {
		wider := state.FindGroupCordon(l.ledger.State().GroupCordons, w.Host, w.Labels)
		if wider != nil && state.FindGroupCordon(lifted, w.Host, w.Labels) == nil {
			return rpc.Errorf(api.Conflict, "the worker %s is cordoned because the %s is; uncordon that instead",
				w.Worker.ID, placement.FormatGroupCordon(wider))
		}
	}
	return nil
}

// groupCordonSelectors returns the cordons on hosts and labels as the selectors that lift them.
func (l *leader) groupCordonSelectors() (selectors []*pb.WorkerSelector) {
	for _, group := range l.ledger.State().GroupCordons {
		selector := &pb.WorkerSelector{Labels: group.Labels}
		if group.Host != "" {
			selector.Names = []string{group.Host}
		}
		selectors = append(selectors, selector)
	}
	return selectors
}
