package coordinator

import (
	"strings"
	"testing"
	"time"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/log/consensus"
)

func TestConfig_DefaultsAreValid(t *testing.T) {
	c, err := New(Config{})
	if err != nil {
		t.Fatal(err)
	}
	if c.config.LeaseDuration != 10*time.Second || c.config.HeartbeatInterval != time.Second {
		t.Errorf("the defaults are %+v", c.config)
	}
	if short := (Config{LeaseDuration: time.Second}).withDefaults(); short.validate() != nil {
		t.Errorf("a config that sets only a short lease is invalid: %v", short.validate())
	}
}

func TestConfig_ReportsAllErrors(t *testing.T) {
	_, err := New(Config{
		LeaseDuration: time.Minute, HeartbeatInterval: 40 * time.Second, MaxJobs: -1, MaxMemoryBytes: 1,
		HasDurableLog: true, MaxEndedJobs: 1 << 30, TargetBatchTime: -time.Second,
	})
	if err == nil {
		t.Fatal("got no error for an invalid config")
	}
	for _, name := range []string{"Heartbeat", "MaxJobs", "MaxMemory", "Address", "MaxEndedJobs", "TargetBatchTime"} {
		if !strings.Contains(err.Error(), name) {
			t.Errorf("the error doesn't name %s: %q", name, err)
		}
	}
}

// An invalid setting causes a single error, and no further errors about the defaults that are derived from it.
func TestConfig_InvalidSettingGivesOneError(t *testing.T) {
	for name, c := range map[string]Config{
		"Lease":                  {LeaseDuration: time.Millisecond},
		"Heartbeat":              {LeaseDuration: time.Second, HeartbeatInterval: 5 * time.Second},
		"WorkerReconnectTimeout": {WorkerReconnectTimeout: time.Second},
		"SlotQuotasByUser":       {SlotQuotasByUser: map[string]int{"a": 0}},
	} {
		_, err := New(c)
		if err == nil || strings.Count(err.Error(), "\n") > 0 || !strings.Contains(err.Error(), name) {
			t.Errorf("got %v, want one line that names %s", err, name)
		}
	}
}

func TestJobIDCodec_RoundTripsAndRejectsMalformedIDs(t *testing.T) {
	n := newJobIDCodec(consensus.LogName{1, 2, 3, 4}, &state.State{JobIDRanges: []state.JobIDRange{{FirstJob: 9, Salt: 1 << 31}, {FirstJob: 11, Salt: 1 << 30}}})
	// The first jobs have no salt, as in a log whose leaders chose none.
	for id, want := range map[model.JobID]string{1: "aebag-1", 8: "aebag-8", 9: "qebag-9", 10: "qebag-10", 11: "iebag-11", 1<<64 - 1: "iebag-18446744073709551615"} {
		if got := n.format(id); got != want || !jobIDPattern.MatchString(got) {
			t.Errorf("job %d has the ID %s, want %s", id, got, want)
		}
		if got, err := n.parse(n.format(id)); got != id || err != nil {
			t.Errorf("job %d is parsed as %d, %v", id, got, err)
		}
	}
	const p = "aebag-"
	for _, name := range []string{"", p, p + "x", p + "01", p + "0", p + "+1", p + "-1", p + "18446744073709551616", "other-1", "1", p + "9", "qebag-1"} {
		if id, err := n.parse(name); id != 0 || err == nil || api.CodeOf(err) != api.NotFound {
			t.Errorf("%q: got job %d, %v, want NOT_FOUND", name, id, err)
		}
	}
	if _, err := n.parse("other-17"); !strings.Contains(err.Error(), "not in the store") {
		t.Errorf("a job of another log: got %v, want \"not in the store\"", err)
	}
}
