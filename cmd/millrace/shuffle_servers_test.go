//go:build unix

package main_test

import (
	"crypto/md5"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/cluster/identity"
	"github.com/millrace/millrace/internal/contract/note"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

const sortedFiles = 12

// sortedPart returns the lines of one file of a sort's input.
func (s *heldSort) sortedPart(file int) (lines []string) {
	for id := file * s.rows; id < (file+1)*s.rows; id++ {
		lines = append(lines, fmt.Sprintf("v%x,%d\n", md5.Sum(fmt.Append(nil, id)), id))
	}
	return lines
}

// heldSort is a sort on several workers, with TLS and a private store. Its input is on a web server, which withholds
// the last file while the test injects a fault.
type heldSort struct {
	*cluster
	id            string
	rows          int    // in each file
	shuffleServer string // a worker that holds outputs on its own disk
	goOn          chan struct{}
	// stale has the held files of earlier runs. A killed worker leaves its files behind.
	stale sync.Map
}

func startHeldSort(t *testing.T, workerFlags map[string][]string, flags ...string) *heldSort {
	return startSortOn(t, 3, 4_000, workerFlags, flags...)
}

func startSortOn(t *testing.T, workers, rows int, workerFlags map[string][]string, flags ...string) *heldSort {
	w := parallel(t, nil)
	w.want(outcome{status: w.run("admin", "certs", "pki").status}, 0, "")
	s := &heldSort{cluster: w.newCluster(0, certificate("coordinator")...), rows: rows, goOn: make(chan struct{})}
	s.hideStore()
	w.env = append(w.env, "MILLRACE_TLS_CA="+w.path("pki/ca.crt"), "MILLRACE_TLS_CERT="+w.path("pki/operator.crt"), "MILLRACE_TLS_KEY="+w.path("pki/operator.key"))
	web := httptest.NewServer(http.HandlerFunc(s.serve))
	t.Cleanup(web.Close)
	for n := range workers {
		name := fmt.Sprint("w", n+1)
		s.startProgram(millrace, name, slices.Concat(certificate("worker"), []string{"--data-root", web.URL, "--data-root", w.dir}, workerFlags[name])...).sick = true
		s.attached(name)
	}
	args := append([]string{"--batch", "1files", "--partitions", "6", "FROM input ORDER BY v"}, flags...)
	for file := range sortedFiles {
		args = append(args, fmt.Sprintf("%s/%02d.csv", web.URL, file))
	}
	s.id = s.begin(args...)
	s.chooseShuffleServer()
	return s
}

// chooseShuffleServer waits until the job waits for its last file, and chooses the worker with the most outputs.
func (s *heldSort) chooseShuffleServer() {
	s.eventually("all but the last file are read", func() bool { return s.job(s.id).GetStats().GetBatchesDone() >= sortedFiles-1 })
	for name := range s.members {
		if len(s.held(name)) > len(s.held(s.shuffleServer)) {
			s.shuffleServer = name
		}
	}
}

// loseShuffleServer injects a fault, and waits for the note of a restart. No reader has started yet, so only the
// coordinator can notice the loss.
func (s *heldSort) loseShuffleServer(fault func(*heldSort), kind *note.Kind) {
	files := s.held("*")
	fault(s)
	s.eventually("the job starts again", func() bool { return kind.In(s.job(s.id).GetNotes()) != nil })
	for _, file := range files {
		s.stale.Store(file, true)
	}
}

func killShuffleServer(s *heldSort) { s.members[s.shuffleServer].kill() }

func freezeShuffleServer(s *heldSort) { s.signalWorker(s.shuffleServer, syscall.SIGSTOP) }

func drainShuffleServer(s *heldSort) {
	s.run("workers", "drain", s.shuffleServer)
	s.eventually("its outputs are in the store", func() bool { return len(s.held(s.shuffleServer)) == 0 })
}

func (s *heldSort) serve(w http.ResponseWriter, r *http.Request) {
	var file int
	fmt.Sscanf(r.URL.Path, "/%d.csv", &file)
	// Withhold the last file only after planning, which is certainly over once a worker holds outputs.
	withheld := file == sortedFiles-1
	for tick := time.Tick(50 * time.Millisecond); withheld && len(s.held("*")) > 0; {
		select {
		case <-tick:
		case <-s.goOn:
			withheld = false
		case <-r.Context().Done():
			return
		}
	}
	w.Header().Set("ETag", `"1"`)
	http.ServeContent(w, r, "", time.Unix(1e9, 0), strings.NewReader("v,id\n"+strings.Join(s.sortedPart(file), "")))
}

// held returns the output files of this run that a worker holds on its own disk.
func (s *heldSort) held(worker string) []string {
	files, _ := filepath.Glob(s.path("temp-" + worker + "/*/held-*"))
	return slices.DeleteFunc(files, func(file string) bool {
		_, isStale := s.stale.Load(file)
		return isStale
	})
}

func (s *heldSort) signalAll(signal syscall.Signal) {
	for name := range s.members {
		s.signalWorker(name, signal)
	}
}

// finishes lets the job end, and checks its result. It also checks how often the job has restarted.
func (s *heldSort) finishes(restarts int) {
	s.Helper()
	close(s.goOn)
	s.ends(s.id, "done")
	var want []string
	for file := range sortedFiles {
		want = append(want, s.sortedPart(file)...)
	}
	slices.Sort(want)
	if got := s.run("result", s.id); got.stdout != "v,id\n"+strings.Join(want, "") {
		s.Errorf("the result has %d lines, and is not the sorted input: %s", strings.Count(got.stdout, "\n"), got.stderr)
	}
	notes := s.job(s.id).GetNotes()
	once, twice := note.LostShuffleServer.In(notes) != nil, note.LostShuffleServers.In(notes) != nil
	if once != (restarts == 1) || twice != (restarts == 2) {
		s.Errorf("the job has the notes %v\n%s", notes, s.logs())
	}
}

func TestShuffleServersServeOnlyLeases(t *testing.T) {
	s := startHeldSort(t, map[string][]string{"w3": {"--exchange-port", "none"}})
	if len(s.held("w3")) > 0 || strings.Contains(s.members["w3"].log.String(), "port for other workers") {
		t.Errorf("a worker without a port holds outputs")
	}
	address := regexp.MustCompile(`workers is open.* address=(\S+)`).FindStringSubmatch(s.members[s.shuffleServer].log.String())[1]
	read := func(role string) error {
		keys, err := identity.Open(identity.Files{CA: s.path("pki/ca.crt"), Cert: s.path("pki/" + role + ".crt"), Key: s.path("pki/" + role + ".key")})
		if err != nil {
			t.Fatal(err)
		}
		conn, err := grpc.NewClient(address, grpc.WithTransportCredentials(keys.ClientCredentials(identity.Worker)))
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		forged := &workpb.LeaseProof{Worker: "w3", Fence: &workpb.Fence{Term: 1, Lease: 2}, Kind: pb.LeaseKind_LEASE_KIND_PROCESS, Range: &pb.Range{Job: 1, Stage: 2, To: 1}}
		stream, err := workpb.NewStoreServiceClient(conn).ReadObject(t.Context(), &workpb.ReadObjectRequest{Name: "jobs/1/stage-1/x", Lease: forged})
		if err == nil {
			_, err = stream.Recv()
		}
		return err
	}
	for _, role := range []string{"worker", "client"} {
		if err := read(role); status.Code(err) != codes.PermissionDenied {
			t.Errorf("a %s without a lease gets %v", role, err)
		}
	}
	s.finishes(0)
	s.eventually("the outputs are deleted, and the port is closed", func() bool {
		return len(s.held("*")) == 0 && status.Code(read("worker")) == codes.Unavailable
	})
}

func TestShuffleServersSurvive(t *testing.T) {
	t.Parallel()
	for name, fault := range map[string]struct {
		restarts int
		do       func(*heldSort)
	}{
		"killed": {1, func(s *heldSort) { s.loseShuffleServer(killShuffleServer, note.LostShuffleServer) }},
		"frozen": {1, func(s *heldSort) { s.loseShuffleServer(freezeShuffleServer, note.LostShuffleServer) }},
		"damaged": {1, func(s *heldSort) {
			if err := os.Truncate(s.held(s.shuffleServer)[0], 1000); err != nil {
				s.Fatal(err)
			}
		}},
		"drained": {0, drainShuffleServer},
		"new leader": {0, func(s *heldSort) {
			s.signalAll(syscall.SIGSTOP) // pause the workers until the new leader's store is hidden
			s.coordinator.kill()
			s.coordinator = s.startCoordinator(s.server(), s.gossip())
			s.hideStore()
			s.signalAll(syscall.SIGCONT)
		}},
		"cancelled and retried": {0, func(s *heldSort) {
			s.run("cancel", s.id)
			s.eventually("the outputs are deleted", func() bool { return len(s.held("*")) == 0 })
			if notes := s.job(s.id).GetNotes(); note.RetryStartsOver.In(notes) == nil {
				s.Errorf("the cancelled job has the notes %v", notes)
			}
			// Run the retry in the background, because it waits for the result.
			s.spawn(millrace, "retry", s.id)
			s.eventually("the job runs again", func() bool { return len(s.held("*")) > 0 })
		}},
	} {
		t.Run(name, func(t *testing.T) {
			s := startHeldSort(t, nil)
			fault.do(s)
			s.finishes(fault.restarts)
		})
	}
}

func TestTheSecondRunHasShuffleServersToo(t *testing.T) {
	t.Parallel()
	for name, second := range map[string]struct {
		restarts int
		do       func(*heldSort)
	}{
		"killed":  {2, func(s *heldSort) { s.loseShuffleServer(killShuffleServer, note.LostShuffleServers) }},
		"frozen":  {2, func(s *heldSort) { s.loseShuffleServer(freezeShuffleServer, note.LostShuffleServers) }},
		"drained": {1, drainShuffleServer},
	} {
		t.Run(name, func(t *testing.T) {
			s := startSortOn(t, 4, 4_000, nil)
			s.loseShuffleServer(killShuffleServer, note.LostShuffleServer)
			s.chooseShuffleServer()
			if len(s.held(s.shuffleServer)) == 0 {
				t.Fatal("no worker holds an output")
			}
			second.do(s)
			s.finishes(second.restarts)
		})
	}
}

// carried returns the bytes that the coordinator has read and written so far, on the network and on its disk.
func (s *heldSort) carried() int64 {
	text, err := os.ReadFile(fmt.Sprintf("/proc/%d/io", s.coordinator.cmd.Process.Pid))
	if err != nil {
		s.Skipf("SKIPPED: this system doesn't count the bytes of a process: %v", err)
	}
	var read, written int64
	if _, err := fmt.Sscanf(string(text), "rchar: %d\nwchar: %d", &read, &written); err != nil {
		s.Fatal(err)
	}
	return read + written
}

func TestALostShuffleServerKeepsTheExchangeOffTheCoordinator(t *testing.T) {
	s := startSortOn(t, 8, 30_000, nil, "-o", "out/")
	var exchange int64 // without the last file
	for _, file := range s.held("*") {
		if info, err := os.Stat(file); err == nil {
			exchange += info.Size()
		}
	}
	before := s.carried()
	killShuffleServer(s)
	close(s.goOn)
	s.ends(s.id, "done")
	carried := s.carried() - before
	job := s.job(s.id)
	if note.LostShuffleServer.In(job.GetNotes()) == nil || job.GetStats().GetCounters().GetRecordsOut() != int64(sortedFiles*s.rows) {
		t.Errorf("want one restart and all rows, got %v", job)
	}
	t.Logf("the coordinator has carried %d bytes for an exchange of %d", carried, exchange)
	if carried >= exchange/10 {
		t.Error("that is a tenth or more")
	}
}
