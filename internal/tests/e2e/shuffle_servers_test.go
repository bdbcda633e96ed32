//go:build unix

package e2e

import (
	"crypto/md5"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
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
	"github.com/millrace/millrace/internal/tests/must"
)

const sortInputFiles = 12

// inputLines returns the lines of one file of a sort's input.
func (s *pausedSort) inputLines(file int) (lines []string) {
	for id := file * s.rowsPerFile; id < (file+1)*s.rowsPerFile; id++ {
		lines = append(lines, fmt.Sprintf("v%x,%d\n", md5.Sum(fmt.Append(nil, id)), id))
	}
	return lines
}

// pausedSort is a sort on several workers of one host, with TLS and a private store. Its input is on a web server,
// which withholds the last file while the test injects a fault.
type pausedSort struct {
	*cluster
	id            string
	rowsPerFile   int    // in each file
	shuffleServer string // a worker that holds outputs on its own disk
	inputURL      string
	killedWorkers []string // the workers that were killed, and so leave their files behind
	resume        chan struct{}
}

func startPausedSort(t *testing.T, workerFlags map[string][]string, flags ...string) *pausedSort {
	return startPausedSortOfSize(t, 3, 4_000, workerFlags, flags...)
}

// newPrivateCluster starts a coordinator with TLS, whose store the workers can't access.
func newPrivateCluster(t *testing.T) *cluster {
	w := newParallelEnv(t, nil)
	w.wantExit(runResult{status: w.run("admin", "certs", "pki").status}, 0, "")
	c := w.newCluster(0, memberTLSFlags("coordinator")...)
	c.hideStore()
	w.extraEnv = append(w.extraEnv, "MILLRACE_TLS_CA="+w.path("pki/ca.crt"), "MILLRACE_TLS_CERT="+w.path("pki/operator.crt"), "MILLRACE_TLS_KEY="+w.path("pki/operator.key"))
	return c
}

func (c *cluster) startPrivateWorker(name string, flags ...string) {
	c.startRestrictedWorker(millraceBinary, name, slices.Concat(memberTLSFlags("worker"), []string{"--data-root", c.dir}, flags)...).mayLogErrors = true
	c.awaitWorkerReady(name)
}

func startPausedSortOfSize(t *testing.T, workers, rows int, workerFlags map[string][]string, flags ...string) *pausedSort {
	s := &pausedSort{cluster: newPrivateCluster(t), rowsPerFile: rows, resume: make(chan struct{})}
	web := httptest.NewServer(http.HandlerFunc(s.serveInput))
	t.Cleanup(web.Close)
	s.inputURL = web.URL
	for n := range workers {
		name := fmt.Sprint("w", n+1)
		s.startPrivateWorker(name, append(workerFlags[name], "--data-root", web.URL)...)
	}
	args := append([]string{"--batch", "1files", "--partitions", "6", "FROM input ORDER BY v"}, flags...)
	for file := range sortInputFiles {
		args = append(args, fmt.Sprintf("%s/%02d.csv", web.URL, file))
	}
	s.id = s.submitAsync(args...)
	s.chooseShuffleServer()
	return s
}

// chooseShuffleServer waits until the job waits for its last file, and chooses the worker with the most outputs.
func (s *pausedSort) chooseShuffleServer() {
	s.eventually("all but the last file are read", func() bool { return s.job(s.id).GetStats().GetBatchesDone() >= sortInputFiles-1 })
	s.eventually("the copies of losing attempts are deleted", func() bool { return len(s.localOutputFiles("*")) <= 2*(sortInputFiles-1) })
	for name := range s.members {
		if len(s.localOutputFiles(name)) > len(s.localOutputFiles(s.shuffleServer)) {
			s.shuffleServer = name
		}
	}
}

func (s *pausedSort) killWorker(name string) {
	s.members[name].kill()
	s.killedWorkers = append(s.killedWorkers, name)
}

func killShuffleServer(s *pausedSort) { s.killWorker(s.shuffleServer) }

// awaitRepair waits until the store has the content of all files that the shuffle server has left behind.
func (s *pausedSort) awaitRepair() {
	s.eventually("the outputs are repaired", func() bool { return len(s.storedOutputs()) >= len(s.localOutputFiles(s.shuffleServer)) })
}

func (c *cluster) storedOutputs() []string {
	files, _ := filepath.Glob(c.path("store/jobs/*/stage-1/[0-9a-f]*"))
	return files
}

func replaceLeader(s *pausedSort) {
	s.signalAll(syscall.SIGSTOP) // pause the workers until the new leader's store is hidden
	s.coordinator.kill()
	s.coordinator = s.startCoordinator(s.serverAddress(), s.gossipAddress())
	s.hideStore()
	s.signalAll(syscall.SIGCONT)
}

func drainShuffleServer(s *pausedSort) {
	s.run("workers", "drain", s.shuffleServer)
	s.eventually("its outputs are in the store", func() bool { return len(s.localOutputFiles(s.shuffleServer)) == 0 })
}

func (s *pausedSort) serveInput(w http.ResponseWriter, r *http.Request) {
	var file int
	fmt.Sscanf(r.URL.Path, "/%d.csv", &file)
	// Withhold the last file only after planning, which is certainly over once a worker holds outputs.
	withheld := file == sortInputFiles-1
	for tick := time.Tick(50 * time.Millisecond); withheld && len(s.localOutputFiles("*")) > 0; {
		select {
		case <-tick:
		case <-s.resume:
			withheld = false
		case <-r.Context().Done():
			return
		}
	}
	w.Header().Set("ETag", `"1"`)
	http.ServeContent(w, r, "", time.Unix(1e9, 0), strings.NewReader("v,id\n"+strings.Join(s.inputLines(file), "")))
}

// localOutputFiles returns the output files that a worker holds on its own disk.
func (c *cluster) localOutputFiles(worker string) []string {
	files, _ := filepath.Glob(c.path("temp-" + worker + "/*/held-*"))
	return files
}

// survivors returns the names of the workers that are not lost, in order.
func (s *pausedSort) survivors() []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(s.members)), func(name string) bool { return slices.Contains(s.killedWorkers, name) })
}

func (s *pausedSort) signalAll(signal syscall.Signal) {
	for _, name := range s.survivors() {
		s.signalWorker(name, signal)
	}
}

// resumeAndWantResult lets the job end, and checks its result. It also checks how often the job has restarted, and that no
// shuffle data is left.
func (s *pausedSort) resumeAndWantResult(restarts int) {
	s.Helper()
	close(s.resume)
	s.awaitJobEnd(s.id, "done")
	var want []string
	for file := range sortInputFiles {
		want = append(want, s.inputLines(file)...)
	}
	slices.Sort(want)
	if got := s.run("result", s.id); got.stdout != "v,id\n"+strings.Join(want, "") {
		s.Errorf("the result has %d lines, and is not the sorted input: %s", strings.Count(got.stdout, "\n"), got.stderr)
	}
	notes := s.job(s.id).GetNotes()
	once, twice := note.LostShuffleServer.FindIn(notes) != nil, note.LostShuffleServers.FindIn(notes) != nil
	if once != (restarts == 1) || twice != (restarts == 2) {
		s.Errorf("the job has the notes %v\n%s", notes, s.logs())
	}
	for _, name := range s.survivors() {
		s.eventually("the files are deleted", func() bool { return len(s.localOutputFiles(name))+len(s.storedOutputs()) == 0 })
	}
}

func TestShuffle_ServerRequiresValidLease(t *testing.T) {
	s := startPausedSort(t, map[string][]string{"w3": {"--exchange-port", "none"}})
	if len(s.localOutputFiles("w3")) > 0 || strings.Contains(s.members["w3"].log.String(), "port for other workers") {
		t.Errorf("a worker without a port holds outputs")
	}
	address := regexp.MustCompile(`workers is open.* address=(\S+)`).FindStringSubmatch(s.members[s.shuffleServer].log.String())[1]
	read := func(role string) error {
		keys, err := identity.OpenCertReloader(identity.Files{CA: s.path("pki/ca.crt"), Cert: s.path("pki/" + role + ".crt"), Key: s.path("pki/" + role + ".key")})
		if err != nil {
			t.Fatal(err)
		}
		conn, err := grpc.NewClient(address, grpc.WithTransportCredentials(keys.ClientCredentials(identity.Worker)))
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		forged := &workpb.LeaseProof{Worker: "w3", Fence: &workpb.Fence{Term: 1, LeaseNumber: 2}, Kind: pb.LeaseKind_LEASE_KIND_PROCESS, Range: &pb.Range{Job: 1, Stage: 2, To: 1}}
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
	s.resumeAndWantResult(0)
	s.eventually("the outputs are deleted, and the port is closed", func() bool {
		return len(s.localOutputFiles("*")) == 0 && status.Code(read("worker")) == codes.Unavailable
	})
}

func TestShuffle_SortSurvivesServerAndLeaderFaults(t *testing.T) {
	t.Parallel()
	for name, fault := range map[string]struct {
		restarts int
		do       func(*pausedSort)
	}{
		"two losses with a repair between them": {0, func(s *pausedSort) {
			killShuffleServer(s)
			s.awaitRepair()
			s.killWorker(s.survivors()[0])
		}},
		"both copies lost": {1, func(s *pausedSort) {
			s.signalAll(syscall.SIGSTOP)
			for _, name := range s.survivors() {
				s.signalWorker(name, syscall.SIGKILL)
				s.killWorker(name)
			}
			s.startPrivateWorker("new", "--data-root", s.inputURL)
		}},
		"leader lost during a repair": {0, func(s *pausedSort) {
			s.signalAll(syscall.SIGSTOP)
			killShuffleServer(s)
			s.eventually("the worker is gone", func() bool { return s.workerState(s.shuffleServer) != "ready" })
			replaceLeader(s)
			s.awaitRepair()
			s.killWorker(s.survivors()[0])
		}},
		"damaged": {0, func(s *pausedSort) {
			for _, file := range s.localOutputFiles(s.shuffleServer) {
				must.OK(s, os.Truncate(file, 1000))
			}
		}},
		"drained": {0, drainShuffleServer},
		"all drained": {0, func(s *pausedSort) {
			s.run("workers", "drain", "--within", "1s", "w1", "w2", "w3")
			s.eventually("the outputs are in the store", func() bool { return len(s.localOutputFiles("*")) == 0 })
			s.startPrivateWorker("new", "--data-root", s.inputURL)
		}},
		"new leader": {0, replaceLeader},
		"cancelled and retried": {0, func(s *pausedSort) {
			s.run("cancel", s.id)
			s.eventually("the outputs are deleted", func() bool { return len(s.localOutputFiles("*")) == 0 })
			if notes := s.job(s.id).GetNotes(); note.RetryStartsOver.FindIn(notes) == nil {
				s.Errorf("the cancelled job has the notes %v", notes)
			}
			// Run the retry in the background, because it waits for the result.
			s.spawn(millraceBinary, "retry", s.id)
			s.eventually("the job runs again", func() bool { return len(s.localOutputFiles("*")) > 0 })
		}},
	} {
		t.Run(name, func(t *testing.T) {
			s := startPausedSort(t, nil)
			fault.do(s)
			s.resumeAndWantResult(fault.restarts)
		})
	}
}

// One worker has room for only about one output, so it fails both as a producer and as a partner.
func TestShuffle_FullDiskSendsOutputsToStore(t *testing.T) {
	s := startPausedSortOfSize(t, 3, 12_000, map[string][]string{"w2": {"--temp-bytes", "1MiB"}})
	if len(s.storedOutputs()) == 0 {
		t.Errorf("no output is in the store, and the full worker has %d files", len(s.localOutputFiles("w2")))
	}
	s.resumeAndWantResult(0)
	if retries := s.job(s.id).GetStats().GetRetries(); retries > 0 {
		t.Errorf("the full disk has cost %d retries", retries)
	}
}

// Without a fault, no output passes the coordinator, not even those of the first batches. After a loss, only the
// outputs of which the lost worker had a copy do.
func TestShuffle_RepairStoresOnlyLostOutputs(t *testing.T) {
	s := startPausedSortOfSize(t, 4, 4_000, nil)
	if held, stored := len(s.localOutputFiles("*")), len(s.storedOutputs()); held < 2*(sortInputFiles-1) || stored > 0 {
		t.Fatalf("%d outputs have %d files on workers, and %d in the store", sortInputFiles-1, held, stored)
	}
	killShuffleServer(s)
	s.awaitRepair()
	if lost, stored := len(s.localOutputFiles(s.shuffleServer)), len(s.storedOutputs()); stored != lost {
		t.Errorf("%d copies were lost, but %d outputs are in the store", lost, stored)
	}
	s.resumeAndWantResult(0)
}
