package coordinator

import (
	"fmt"
	"strings"
	"testing"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/contract/protocol"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// newAttach returns a valid Attach message, after applying the given changes to it.
func newAttach(change ...func(*workpb.Attach)) *workpb.Attach {
	a := &workpb.Attach{
		Worker: "w", Session: 1, Slots: 2, ProtocolVersion: protocol.Version, Incarnation: 1, Version: "1.0.0", Zone: "z",
		Labels: map[string]string{"disk": "fast"}, Processors: []string{"sql", "command:*"},
		DataRoots: []string{"/data"},
	}
	for _, c := range change {
		c(a)
	}
	return a
}

func TestAttach_RefusesInvalidOrOversizedFields(t *testing.T) {
	if err := checkAttach(newAttach(), ""); err != nil {
		t.Fatalf("a valid attach is refused: %v", err)
	}
	many := func(n int) []string { return make([]string, n) }
	labels := make(map[string]string)
	for i := range 100_000 {
		labels[fmt.Sprint(i)] = ""
	}
	for what, damage := range map[string]func(*workpb.Attach){
		"a slash in the name":   func(a *workpb.Attach) { a.Worker = "a/b" },
		"a newline in the name": func(a *workpb.Attach) { a.Worker = "a\nb" },
		"a long name":           func(a *workpb.Attach) { a.Worker = strings.Repeat("n", 64) },
		"a huge map of labels":  func(a *workpb.Attach) { a.Labels = labels },
		"an empty label":        func(a *workpb.Attach) { a.Labels = map[string]string{"": "x"} },
		"too many roots":        func(a *workpb.Attach) { a.DataRoots = many(65) },
		"a long root":           func(a *workpb.Attach) { a.DataRoots = []string{"/" + strings.Repeat("r", 4096)} },
		"a long root identity":  func(a *workpb.Attach) { a.DataRootIds = map[string]string{"/data": strings.Repeat("i", 64)} },
		"a path as its host":    func(a *workpb.Attach) { a.Host = "/etc/hosts" },
		"a long zone":           func(a *workpb.Attach) { a.Zone = strings.Repeat("z", 64) },
		"a long version":        func(a *workpb.Attach) { a.Version = strings.Repeat("v", 201) },
		"too many processors":   func(a *workpb.Attach) { a.Processors = many(2_001) },
		"a long processor":      func(a *workpb.Attach) { a.Processors = []string{strings.Repeat("p", 4201)} },
		"negative memory":       func(a *workpb.Attach) { a.MemoryBytes = -1 },
		"too many slots":        func(a *workpb.Attach) { a.Slots = 4097 },
		"very many jobs":        func(a *workpb.Attach) { a.Jobs = make([]uint64, 1_000_001) },
	} {
		err := checkAttach(newAttach(damage), "")
		if err == nil || api.CodeOf(err) != api.Invalid {
			t.Errorf("%s: got %v, want an INVALID error", what, err)
			continue
		}
		if len(err.Error()) > 500 {
			t.Errorf("%s: the error has %d bytes, want at most 500", what, len(err.Error()))
		}
	}
}

func TestAttach_RefusesOtherProtocolVersions(t *testing.T) {
	for _, c := range []struct {
		theirs, own uint32
		upgrade     string // which side must be upgraded; empty if the versions are compatible
	}{
		{5, 5, ""},
		{4, 5, "upgrade the worker"},
		{6, 5, "upgrade the coordinator"},
		{0, 5, "upgrade the worker"},
		{1<<32 - 1, 5, "upgrade the coordinator"},
	} {
		err := checkProtocolVersion(newAttach(func(a *workpb.Attach) { a.ProtocolVersion, a.Version = c.theirs, "7.8.9" }), c.own, "4.5.6")
		switch {
		case c.upgrade == "" && err != nil:
			t.Errorf("worker protocol %d, coordinator protocol %d: got %v, want no error", c.theirs, c.own, err)
		case c.upgrade == "":
		case err == nil || api.CodeOf(err) != api.Invalid:
			t.Errorf("worker protocol %d, coordinator protocol %d: got %v, want an INVALID error", c.theirs, c.own, err)
		case !strings.Contains(err.Error(), c.upgrade) || !strings.Contains(err.Error(), "7.8.9") || !strings.Contains(err.Error(), "4.5.6"):
			t.Errorf("worker protocol %d, coordinator protocol %d: got %q, want %q and both versions", c.theirs, c.own, err, c.upgrade)
		}
	}
}

// The coordinator reports its version. After a protocol mismatch, the error names the side to upgrade.
func TestAttach_ReportsVersions(t *testing.T) {
	withCoordinator(t, Config{Version: "4.5.6"}, func(w *testCoordinator) {
		f := w.openSession()
		f.handshake(newAttach())
		if a := f.received.Attached; a.GetVersion() != "4.5.6" || a.GetProtocolVersion() != protocol.Version {
			t.Errorf("got %v, want the coordinator's version and protocol", a)
		}
		newer := w.openSession()
		newer.send(&workpb.SessionRequest{Attach: newAttach(func(a *workpb.Attach) { a.Worker, a.ProtocolVersion = "newer", protocol.Version+1 })})
		if err := w.wantError("a newer worker", newer.awaitSessionEnd(), api.Invalid); !strings.Contains(err.Message, "upgrade the coordinator") {
			t.Errorf("got %q, want advice to upgrade the coordinator", err.Message)
		}
	})
}

func TestAttach_NameConflictShowsBothAddresses(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		first := w.openSession()
		first.handshake(newAttach(func(a *workpb.Attach) { a.Session, a.Incarnation = 10, 10 }))
		second := w.openSession()
		second.send(&workpb.SessionRequest{Attach: newAttach(func(a *workpb.Attach) { a.Session, a.Incarnation = 20, 20 })})
		err := w.wantError("a second process with the same name", second.awaitSessionEnd(), api.Conflict)
		if strings.Count(err.Message, "bufconn") != 2 {
			t.Errorf("got %q, want the addresses of both processes", err.Message)
		}
		first.sendCredit(1)
		w.submitReadOnce("")
		first.nextGrant() // the first process keeps its session
	})
}

func TestAttach_RefusesWorkerOfAnotherCluster(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		stranger := w.openSession()
		stranger.send(&workpb.SessionRequest{Attach: newAttach(func(a *workpb.Attach) {
			a.ExpectedLogName = []byte("some other store")
			a.ProtocolVersion++ // this must not make the refusal permanent
		})})
		w.wantError("a worker of another log", stranger.awaitSessionEnd(), api.Unavailable)
		first := w.openSession()
		first.handshake(newAttach())
		log := first.received.Attached.GetLogName()
		if len(log) != 16 {
			t.Errorf("got the log name %x, want 16 bytes", log)
		}
		w.openSession().handshake(newAttach(func(a *workpb.Attach) { a.Session, a.ExpectedLogName = 2, log }))
	})
}
