package kubernetes

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"net/http"
	"time"

	"github.com/millrace/millrace/internal/base/sleep"
)

// A Service can't ask its pods which of them leads, so the clients' Service selects the pod that has leaderLabel. A
// second container in each coordinator's pod copies the answer of the coordinator's /leader probe to that label. It is a
// separate process, so that the label also goes when the coordinator has crashed or is frozen.
//
// The label only routes clients, and plays no part in the election. If it is briefly wrong, a client reaches a standby
// or nothing, and tries again.

const (
	leaderLabel = "millrace/leader"
	// leaderProbeInterval is the pause between two probes.
	leaderProbeInterval = 250 * time.Millisecond
	// leaderProbeTimeout is how long a coordinator may take to answer before it counts as frozen.
	leaderProbeTimeout = 2 * time.Second
	// A label is written again after labelRefreshInterval, in case someone else has changed it, and after
	// labelRetryDelay if the write has failed. One attempt may take labelTimeout.
	labelRefreshInterval, labelRetryDelay, labelTimeout = 15 * time.Second, 2 * time.Second, 5 * time.Second
)

// LeaderLabeler keeps the label millrace/leader on a coordinator's pod for as long as that coordinator leads.
type LeaderLabeler struct {
	// ProbeURL is the address of the coordinator's /leader probe.
	ProbeURL string
	// Pod is the name of the coordinator's pod, and AllPods lists the pods of all coordinators.
	Pod     string
	AllPods []string
	Logger  *slog.Logger
}

// Run updates the label until ctx ends. It fails only outside a pod.
func (l LeaderLabeler) Run(ctx context.Context) error {
	api, err := newInClusterClient()
	if err != nil {
		return err
	}
	l.followProbe(ctx, api, &http.Client{Timeout: leaderProbeTimeout, Transport: &http.Transport{}})
	return nil
}

func (l LeaderLabeler) followProbe(ctx context.Context, api *apiClient, probes *http.Client) {
	var wasLeader bool
	var nextWriteAt time.Time // the first write is due at once, because an earlier process may have left the label
	for ctx.Err() == nil {
		isLeader := l.probeLeadership(probes)
		if isLeader != wasLeader {
			l.Logger.Info("the coordinator's role has changed", "pod", l.Pod, "leads", isLeader)
		}

		if isLeader != wasLeader || !time.Now().Before(nextWriteAt) {
			nextWriteAt = time.Now().Add(labelRefreshInterval)
			if err := l.writeLabels(ctx, api, isLeader); err != nil && ctx.Err() == nil {
				l.Logger.Warn("cannot update the leader's label, so the clients' Service may not reach the leader", "error", err)
				nextWriteAt = time.Now().Add(labelRetryDelay)
			}
		}
		wasLeader = isLeader

		_ = sleep.For(ctx, leaderProbeInterval)
	}
}

func (l LeaderLabeler) probeLeadership(probes *http.Client) bool {
	response, err := probes.Get(l.ProbeURL)
	if err != nil {
		return false
	}
	defer response.Body.Close()
	return response.StatusCode == http.StatusOK
}

// writeLabels sets or removes the label on the coordinator's pod. A leader also removes it from the other pods, because
// a pod on a dead node can't do that itself, and Kubernetes would send clients there for almost a minute.
func (l LeaderLabeler) writeLabels(ctx context.Context, api *apiClient, isLeader bool) error {
	ctx, cancel := context.WithTimeout(ctx, labelTimeout)
	defer cancel()
	patch := func(pod string, value any) error {
		return api.call(ctx, http.MethodPatch, "pods/"+pod, jsonObject{"metadata": jsonObject{"labels": jsonObject{leaderLabel: value}}}, nil)
	}

	if !isLeader {
		return patch(l.Pod, nil)
	}
	firstErr := patch(l.Pod, "true")
	for _, pod := range l.AllPods {
		if pod == l.Pod {
			continue
		}
		if err := patch(pod, nil); !errors.Is(err, errNotFound) {
			firstErr = cmp.Or(firstErr, err)
		}
	}
	return firstErr
}
