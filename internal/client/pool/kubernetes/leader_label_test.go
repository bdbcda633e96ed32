package kubernetes

import (
	"context"
	"encoding/json"
	"errors"
	"log/slog"
	"maps"
	"net/http"
	"net/http/httptest"
	"os"
	"path"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

// fakePods answers a coordinator's probe, and keeps the names of the pods that have the leader's label.
type fakePods struct {
	mu          sync.Mutex
	coordinator string // leader, standby, crashed or frozen
	isAPIDown   bool
	labeled     map[string]bool
}

func (f *fakePods) RoundTrip(r *http.Request) (*http.Response, error) {
	f.mu.Lock()
	w := httptest.NewRecorder()
	if r.Method == http.MethodPatch {
		defer f.mu.Unlock()
		var patch struct{ Metadata objectMeta }
		if err := json.NewDecoder(r.Body).Decode(&patch); err != nil || f.isAPIDown {
			return nil, errors.New("no API server")
		}
		f.labeled[path.Base(r.URL.Path)] = patch.Metadata.Labels[leaderLabel] == "true"
		maps.DeleteFunc(f.labeled, func(_ string, has bool) bool { return !has })
		return w.Result(), nil
	}

	state := f.coordinator
	f.mu.Unlock()
	switch state {
	case "standby":
		w.WriteHeader(http.StatusServiceUnavailable)
	case "crashed":
		return nil, errors.New("connection refused")
	case "frozen":
		<-r.Context().Done()
		return nil, r.Context().Err()
	}
	return w.Result(), nil
}

func TestLeaderLabeler_FollowsProbe(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := &fakePods{coordinator: "standby", labeled: map[string]bool{"a": true, "b": true}}
		labeler := LeaderLabeler{ProbeURL: "http://localhost/leader", Pod: "a", AllPods: []string{"a", "b"}, Logger: slog.New(slog.DiscardHandler)}
		client := &http.Client{Transport: f, Timeout: leaderProbeTimeout}
		ctx, cancel := context.WithCancel(t.Context())
		var running sync.WaitGroup
		running.Go(func() { labeler.followProbe(ctx, &apiClient{client, "https://api", "n", os.DevNull}, client) })
		defer running.Wait()
		defer cancel()

		for _, step := range []struct {
			name   string
			change func()
			within time.Duration
			want   string
		}{
			{"a label from before a restart", func() {}, time.Second, "b"},
			{"a takeover from a dead node", func() { f.coordinator = "leader" }, time.Second, "a"},
			{"a crash", func() { f.coordinator = "crashed" }, time.Second, ""},
			{"no API server", func() { f.coordinator, f.isAPIDown = "leader", true }, time.Minute, ""},
			{"the API server returns", func() { f.isAPIDown = false }, labelRetryDelay + time.Second, "a"},
			{"someone removes the label", func() { clear(f.labeled) }, labelRefreshInterval + time.Second, "a"},
			{"a freeze", func() { f.coordinator = "frozen" }, leaderProbeTimeout + time.Second, ""},
		} {
			f.mu.Lock()
			step.change()
			f.mu.Unlock()
			time.Sleep(step.within)

			f.mu.Lock()
			if got := strings.Join(slices.Sorted(maps.Keys(f.labeled)), " "); got != step.want {
				t.Errorf("%s: the label is on %q, want %q", step.name, got, step.want)
			}
			f.mu.Unlock()
		}
	})
}
