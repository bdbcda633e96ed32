package coordinator

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
)

func takesAppends(s *pb.JobSpec) { s.Source, s.Follow = &pb.Source{Stdin: true}, &pb.Follow{} }
func followsFile(s *pb.JobSpec) {
	s.Source, s.Follow = &pb.Source{Files: []string{"/in"}}, &pb.Follow{}
}

// attachStreamWorker attaches a worker that has credit for many leases of streams.
func (w *testCoordinator) attachStreamWorker(name string) *fakeWorker {
	f := w.openSession()
	processors := append(protocol.SupportedPlanVersions(), "command:*")
	f.handshake(&workpb.Attach{ProtocolVersion: protocol.Version, Worker: name, Session: 1, Slots: 64, MemoryBytes: 1 << 30, Processors: processors})
	f.sendCredit(64)
	return f
}

// fakeDriver is the driver of a stream, driven by a test.
type fakeDriver struct {
	*fakeWorker
	id      string
	lease   *workpb.Lease
	commits uint64
}

func (f *fakeWorker) startStream(source func(*pb.JobSpec), options ...api.SubmitOption) *fakeDriver {
	f.Helper()
	id := must.Get(f.client.Submit(f.ctx, newSpec(source), "", options...)).GetId()
	p := newPlan(1 << 40)
	p.Stages[0].Cut = &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_RECORDS, Size: 1, Serial: true}
	f.reportPlan(p)
	return &fakeDriver{fakeWorker: f, id: id, lease: f.nextGrant()}
}

func (d *fakeDriver) proof() *workpb.LeaseProof {
	return &workpb.LeaseProof{Worker: d.name, Fence: d.lease.Fence, Kind: d.lease.Kind, Range: d.lease.Range}
}

// sendCommit commits results through a coordinator. The offsets' head is the commit's number.
func (d *fakeDriver) sendCommit(w *testCoordinator, number uint64, results string, base *string) error {
	stream := must.Get(workpb.NewStreamServiceClient(w.conn).CommitResults(w.ctx))
	first := &workpb.CommitResultsRequest{Proof: d.proof(), CommitNumber: number, OffsetsHead: fmt.Append(nil, number)}
	if base != nil {
		first.OffsetsBaseBytes = new(int64(len(*base)))
		results = *base + results
	}
	_ = stream.Send(first) // CloseAndRecv returns the error
	for chunk := range slices.Chunk([]byte(results), 700_000) {
		_ = stream.Send(&workpb.CommitResultsRequest{Data: chunk})
	}
	_, err := stream.CloseAndRecv()
	return err
}

func (d *fakeDriver) commit(results string) {
	d.Helper()
	d.commits++
	must.OK(d, d.sendCommit(d.testCoordinator, d.commits, results, nil))
}

// checkpoint ends the driver's lease with a checkpoint that covers some input, and takes the next lease.
func (d *fakeDriver) checkpoint(inputBytes int, isLast bool) {
	d.Helper()
	outcome := newOutcome(d.lease, "checkpoint")
	outcome.CheckpointedInputBytes, outcome.IsLast = int64(inputBytes), isLast
	d.report(outcome)
	if reason := d.nextAck().GetRefusalReason(); reason != "" {
		d.Fatalf("the checkpoint was refused: %s", reason)
	}
	if !isLast {
		d.lease = d.nextGrant()
	}
}

// readInput returns the input from a position up to the first report that there is no more.
func (d *fakeDriver) readInput(w *testCoordinator, position int) (string, error) {
	ctx, cancel := context.WithCancel(w.ctx)
	defer cancel()
	request := &workpb.ReadInputRequest{Proof: d.proof(), Position: int64(position)}
	stream := must.Get(workpb.NewStreamServiceClient(w.conn).ReadInput(ctx, request))
	var text strings.Builder
	for {
		message, err := stream.Recv()
		if err != nil || len(message.GetData()) == 0 {
			return text.String(), err
		}
		text.Write(message.GetData())
	}
}

// readCommitChunks returns the messages of an ended stream's results after a token, and the call's error.
func (w *testCoordinator) readCommitChunks(id string, token []byte) (chunks []*pb.ReadResultResponse, text string, _ error) {
	stream := must.Get(pb.NewJobServiceClient(w.conn).ReadResult(w.ctx, &pb.ReadResultRequest{Id: id, ResumeToken: token}))
	var all strings.Builder
	for {
		chunk, err := stream.Recv()
		if err == io.EOF {
			return chunks, all.String(), nil
		} else if err != nil {
			return chunks, all.String(), err
		}
		chunks = append(chunks, chunk)
		all.Write(chunk.GetData())
	}
}

// numberedLines returns about size bytes of lines that begin with a number.
func numberedLines(number, size int) string {
	line := fmt.Sprintf("%d %s\n", number, strings.Repeat("x", min(size, 90)))
	return strings.Repeat(line, max(size/len(line), 1))
}

func TestAppend_AcceptsOnlyTheProducersNextRecords(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		d := w.attachStreamWorker("w1").startStream(takesAppends)
		other := must.Get(w.client.Submit(w.ctx, newSpec(func(s *pb.JobSpec) { s.WorkerLabels = map[string]string{"no": "worker"} }), ""))
		type call struct {
			name, producer string
			from, to       int64
			data           string
			last           bool
			code           api.Code
			position       int64
		}
		send := func(id string, calls ...call) {
			for _, c := range calls {
				got, err := pb.NewJobServiceClient(w.conn).Append(w.ctx, &pb.AppendRequest{
					Id: id, Producer: c.producer, FromPosition: c.from, ToPosition: c.to, Data: []byte(c.data), Last: c.last,
				})
				if api.CodeOf(err) != c.code || got.GetPosition() != c.position {
					t.Errorf("%s: got position %d and %v, want %d and %v", c.name, got.GetPosition(), err, c.position, c.code)
				}
			}
		}

		send(other.GetId(), call{"a finite job", "a", 0, 1, "x\n", false, api.Invalid, 0}, call{"its position", "a", 0, 0, "", false, api.Invalid, 0})
		send(d.id, []call{
			{"a new producer's position", "a", 0, 0, "", false, api.OK, 0},
			{"the first append", "a", 0, 5, "a1\n", false, api.OK, 5},
			{"a repetition", "a", 0, 5, "a1\n", false, api.OK, 5},
			{"other data at the same positions", "a", 0, 5, "x\n", false, api.Stale, 0},
			{"a repetition that also ends the input", "a", 0, 5, "a1\n", true, api.Stale, 0},
			{"a gap", "a", 6, 7, "x\n", false, api.Stale, 0},
			{"half a line", "a", 5, 6, "x\ny", false, api.Invalid, 0},
			{"no progress", "a", 5, 5, "x\n", false, api.Invalid, 0},
			{"too much data", "a", 5, 6, strings.Repeat("x", api.MaxAppendBytes) + "\n", false, api.Invalid, 0},
			{"no name", "", 0, 1, "x\n", false, api.Invalid, 0},
			{"a second producer", "b", 0, 1, "b1\n", false, api.OK, 1},
			{"the second append", "a", 5, 6, "a2\n", false, api.OK, 6},
			{"a delayed older append", "a", 0, 5, "a1\n", false, api.Stale, 0},
			{"the position", "a", 0, 0, "", false, api.OK, 6},
			{"an end from the wrong position", "a", 5, 5, "", true, api.Stale, 0},
			{"the end", "a", 6, 7, "a3\n", true, api.OK, 7},
			{"another producer's end", "b", 1, 1, "", true, api.OK, 1},
			{"data after the end", "b", 1, 2, "x\n", false, api.Conflict, 0},
		}...)
		if got, err := d.readInput(w, 0); got != "a1\nb1\na2\na3\n" || err != io.EOF {
			t.Errorf("the input is %q, %v", got, err)
		}

		d.checkpoint(12, true)
		send(d.id, call{"the end again", "a", 6, 7, "a3\n", true, api.OK, 7}, call{"an ended job", "a", 7, 8, "x\n", false, api.Conflict, 0})
	})
}

func TestAppend_LimitsProducers(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		id := must.Get(w.client.Submit(w.ctx, newSpec(takesAppends), "")).GetId()
		appendAs := func(i int) error {
			return must.Get(w.client.Producer(w.ctx, id, fmt.Sprint(i))).Append(w.ctx, []byte("x\n"), 1)
		}
		for i := range ledger.MaxProducers {
			must.OK(t, appendAs(i))
		}
		w.wantError("one producer too many", appendAs(-1), api.Invalid)
	})
}

// The sizes make entries inline, spilled, objects of their own, and larger than a message.
func TestStreamQueues_YieldTheSameBytesAfterSpillsAndFailover(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, net := store.NewMemory(), &fakeNetwork{}
		first := newTestCoordinator(t, net, durableConfig(s, firstAddress))
		defer first.close()
		d := first.attachStreamWorker("w1").startStream(takesAppends)
		producer := must.Get(first.client.Producer(first.ctx, d.id, "p"))

		random := rand.New(rand.NewPCG(1, 2))
		var input, results strings.Builder
		var commits []string
		for i := range 120 {
			lines := numberedLines(i, []int{10, 50_000, 60_000, 60_000, 90_000}[random.IntN(5)])
			must.OK(t, producer.Append(first.ctx, []byte(lines), int64(i+1)))
			input.WriteString(lines)
			if i == 100 {
				lines = numberedLines(i, 5*maxChunkBytes/2)
			}
			d.commit(lines)
			results.WriteString(lines)
			commits = append(commits, lines)
		}
		checkpointed := input.Len() / 3
		d.checkpoint(checkpointed, false)
		synctest.Wait()
		if !slices.ContainsFunc(first.listJobObjects(), func(name string) bool { return strings.Contains(name, "-pack-") }) {
			t.Error("nothing was spilled")
		}

		first.kill()
		w := newTestCoordinator(t, net, durableConfig(s, secondAddress))
		defer w.close()
		client := net.dialBoth(t)
		defer client.Close()
		must.Get(client.Get(w.ctx, d.id)) // waits for the takeover

		for _, at := range []int{checkpointed, checkpointed + 1, input.Len() / 2, input.Len() - 1, input.Len()} {
			if got, err := d.readInput(w, at); got != input.String()[at:] || err != nil {
				t.Errorf("from %d: got %d bytes and %v, want %d bytes", at, len(got), err, input.Len()-at)
			}
		}
		for _, at := range []int{checkpointed - 1, input.Len() + 1} {
			_, err := d.readInput(w, at)
			w.wantError("a position outside the input", err, api.Stale)
		}

		must.Get(client.Cancel(w.ctx, d.id, ""))
		var followed []string
		var lastErr error
		for commit, err := range client.Follow(w.ctx, d.id, nil) {
			if lastErr = err; err == nil {
				followed = append(followed, string(commit.Data))
			}
		}
		if !slices.Equal(followed, commits) || api.CodeOf(lastErr) != api.Cancelled {
			t.Errorf("got %d commits and %v, want the %d commits and a cancellation", len(followed), lastErr, len(commits))
		}

		// Confirm as a client would, and check each time that the token still yields the rest, and the one before doesn't.
		chunks, _, _ := w.readCommitChunks(d.id, nil)
		received := 0
		for i, chunk := range chunks {
			received += len(chunk.Data)
			isSampled := i%17 == 0 || !chunk.EndsCommit || i == len(chunks)-1
			if i == 0 || !isSampled {
				continue
			}
			if err := client.ConfirmUpTo(w.ctx, d.id, chunk.ResumeToken); !chunk.EndsCommit {
				w.wantError("a token inside a commit", err, api.Invalid)
			} else {
				must.OK(t, err)
				_, _, err = w.readCommitChunks(d.id, chunks[i-1].ResumeToken)
				w.wantError("a token before the confirmed one", err, api.Conflict)
			}
			if _, rest, _ := w.readCommitChunks(d.id, chunk.ResumeToken); rest != results.String()[received:] {
				t.Fatalf("chunk %d is followed by %d bytes, want %d", i, len(rest), results.Len()-received)
			}
		}
		must.OK(t, client.ConfirmUpTo(w.ctx, d.id, chunks[1].ResumeToken))

		synctest.Wait()
		for _, name := range w.listJobObjects() {
			if strings.Contains(name, "/stage-1002/") {
				t.Errorf("%s remains, although all results are confirmed", name)
			}
		}
	})
}

// crashingStore calls crash once, just before or just after it creates the next object with a prefix.
type crashingStore struct {
	store.Store
	prefix      string
	afterCreate bool
	crash       atomic.Pointer[func()]
}

func (s *crashingStore) Create(ctx context.Context, name string, content io.Reader) error {
	if !strings.HasPrefix(name, s.prefix) || s.crash.Load() == nil {
		return s.Store.Create(ctx, name, content)
	}
	if s.afterCreate {
		must.Do(s.Store.Create(ctx, name, content))
	}
	go (*s.crash.Swap(nil))()
	time.Sleep(time.Second) // in fake time, so the connections have broken by then
	return ctx.Err()
}

func TestStreamQueues_WriteTakesEffectOnceIfLeaderDies(t *testing.T) {
	for name, c := range map[string]*crashingStore{
		"before the object":           {prefix: "jobs/1/stage-100"},
		"between the object and fact": {prefix: "jobs/1/stage-100", afterCreate: true},
		"before the reply":            {prefix: "log/", afterCreate: true},
	} {
		for _, queue := range []string{"input", "results"} {
			t.Run(queue+"/"+name, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					c.Store = store.NewMemory()
					net := &fakeNetwork{}
					first := newTestCoordinator(t, net, durableConfig(c, firstAddress))
					defer first.close()
					d := first.attachStreamWorker("w1").startStream(takesAppends)
					lines := numberedLines(1, 2*maxInlineEntryBytes)
					write := func(w *testCoordinator) error {
						if queue == "results" {
							return d.sendCommit(w, 1, lines, nil)
						}
						request := &pb.AppendRequest{Id: d.id, Producer: "p", ToPosition: 1, Data: []byte(lines)}
						_, err := pb.NewJobServiceClient(w.conn).Append(w.ctx, request)
						return err
					}

					synctest.Wait()
					c.crash.Store(&first.kill)
					first.wantError("the first try", write(first), api.Unavailable)
					time.Sleep(2 * time.Second)
					w := newTestCoordinator(t, net, durableConfig(c, secondAddress))
					defer w.close()
					client := net.dialBoth(t)
					defer client.Close()
					must.Get(client.Get(w.ctx, d.id))
					must.OK(t, write(w))
					must.OK(t, write(w))

					synctest.Wait()
					if objects := w.listJobObjects(); len(objects) != 1 {
						t.Errorf("the store has %v, want one object", objects)
					}

					input := must.Get(d.readInput(w, 0))
					must.Get(client.Cancel(w.ctx, d.id, ""))
					if _, results, _ := w.readCommitChunks(d.id, nil); input+results != lines {
						t.Errorf("got %d bytes of input and %d of results, want %d in all", len(input), len(results), len(lines))
					}
					must.OK(t, client.Remove(w.ctx, d.id))
					synctest.Wait()
					if left := w.listJobObjects(); len(left) > 0 {
						t.Errorf("%v outlive their job", left)
					}
				})
			})
		}
	}
}

func TestStreamQueues_WaitWhenFullAndSayWhy(t *testing.T) {
	limit := longtest.Size(3_000_000, 1<<30)
	synctest.Test(t, func(t *testing.T) {
		net := &fakeNetwork{}
		w := newTestCoordinator(t, net, Config{maxStreamQueueBytes: int64(limit), LeaseDuration: time.Minute})
		defer w.close()
		waits := make(chan error, 1)
		client := must.Get(api.Dial(firstAddress, api.WithGRPC(net.options()...), api.OnWait(func(err error) { waits <- err })))
		defer client.Close()
		d := w.attachStreamWorker("w1").startStream(takesAppends)
		lines := numberedLines(1, api.MaxAppendBytes)

		producer := must.Get(client.Producer(w.ctx, d.id, "p"))
		for sent := 0; sent < limit; sent += len(lines) {
			must.OK(t, producer.Append(w.ctx, []byte(lines), producer.Position()+1))
		}
		appended := make(chan error)
		go func() { appended <- producer.Append(w.ctx, []byte("x\n"), producer.Position()+1) }()
		if cause := api.AsError(<-waits); !note.StreamInputFull.Is(cause.Note) || !w.hasNote(d.id, note.StreamInputFull) {
			t.Errorf("the producer waits because of %v, or the job doesn't say so", cause)
		}
		d.checkpoint(limit, false)
		must.OK(t, <-appended)
		time.Sleep(producerRetryTime)

		for sent := 0; sent < limit; sent += len(lines) {
			d.commit(lines)
		}
		w.wantError("a commit to full results", d.sendCommit(w, d.commits+1, "x\n", nil), api.Full)
		must.OK(t, d.sendCommit(w, d.commits, lines, nil)) // a repetition needs no room
		if !w.hasNote(d.id, note.StreamResultsFull) {
			t.Error("the job doesn't say why it waits")
		}
		for commit, err := range client.Follow(w.ctx, d.id, nil) {
			must.OK(t, err)
			must.OK(t, client.ConfirmUpTo(w.ctx, d.id, commit.Token))
			break
		}
		if w.hasNote(d.id, note.StreamResultsFull) || w.hasNote(d.id, note.StreamInputFull) {
			t.Error("the job still says that it waits")
		}
		d.commit("x\n")
	})
}

func TestStreamResults_StayForSevenDaysUnlessConfirmed(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		d := w.attachStreamWorker("w1").startStream(takesAppends)
		d.commit("x\n")
		d.checkpoint(0, true)
		wantRetention := func(want time.Duration) {
			t.Helper()
			job := must.Get(w.client.Get(w.ctx, d.id))
			if got := job.GetExpires().AsTime().Sub(job.GetEnded().AsTime()); got != want {
				t.Errorf("the job is kept for %v, want %v", got, want)
			}
		}

		chunks, _, err := w.readCommitChunks(d.id, nil)
		must.OK(t, err)
		wantRetention(7 * 24 * time.Hour)
		must.OK(t, w.client.ConfirmUpTo(w.ctx, d.id, chunks[len(chunks)-1].GetResumeToken()))
		wantRetention(time.Hour)

		time.Sleep(61 * time.Minute)
		_, err = w.client.Get(w.ctx, d.id)
		w.wantError("a stream without results, after its default retention", err, api.NotFound)
	})
}

func TestStreamDriver_ThatKeepsCrashingWorkersFailsAndSaysWhere(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		restart := func(crashes uint32) *fakeWorker {
			f := w.openSession()
			f.handshake(&workpb.Attach{
				ProtocolVersion: protocol.Version, Worker: "w1", Session: 1, Slots: 2, MemoryBytes: 1 << 30,
				Processors:  append(protocol.SupportedPlanVersions(), "command:*"),
				Incarnation: uint64(crashes) + 1, SupervisorId: 7, LastCrash: &workpb.Crash{Count: crashes},
			})
			f.sendCredit(9)
			return f
		}
		d := restart(0).startStream(takesAppends)
		must.OK(t, must.Get(w.client.Producer(w.ctx, d.id, "p")).Append(w.ctx, []byte("a\npoison\n"), 1))
		d.checkpoint(len("a\n"), false)

		for crashes := range uint32(3) {
			restart(crashes + 1).nextGrant()
		}
		restart(4)
		synctest.Wait()
		failure := must.Get(w.client.Get(w.ctx, d.id)).GetFailure()
		if !note.StreamStoppedAt.Caused(failure) || !strings.Contains(failure.GetMessage(), "byte 2 of its appended input (the other 7 bytes") {
			t.Errorf("the failure is %v", failure)
		}
	})
}

func TestStreamDriver_NeitherCommitsNorCheckpointsOnceReplaced(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		frozen := w.attachStreamWorker("w1").startStream(followsFile)
		frozen.checkpoint(0, false)
		if frozen.lease.ReplacesDriver {
			t.Error("a lease that continues the chain replaces its driver")
		}
		time.Sleep(11 * time.Second) // the lease expires
		frozen.commit("an expired lease may commit until it has a successor\n")

		f := w.attachStreamWorker("w2")
		successor := &fakeDriver{fakeWorker: f, id: frozen.id, lease: f.nextGrant(), commits: 1}
		if !successor.lease.ReplacesDriver {
			t.Error("the successor's lease doesn't replace the driver")
		}
		w.wantError("the frozen driver's commit", frozen.sendCommit(w, 2, "x\n", nil), api.Stale)
		successor.commit("b\n")
		w.wantError("a commit with the successor's number", frozen.sendCommit(w, 2, "b\n", nil), api.Stale)
		w.wantError("a commit that skips a number", successor.sendCommit(w, 4, "x\n", nil), api.Stale)

		frozen.report(newOutcome(frozen.lease, "late checkpoint"))
		if frozen.nextAck().GetRefusalReason() == "" {
			t.Error("the frozen driver's checkpoint was accepted")
		}
		successor.checkpoint(0, true)
	})
}

func TestStreamResults_OutlastFailureRetryAndPruning(t *testing.T) {
	withCoordinator(t, Config{MaxEndedJobs: 1}, func(w *testCoordinator) {
		f := w.attachStreamWorker("w1")
		d := f.startStream(takesAppends, api.ReadOnce()) // which means nothing for a stream
		d.commit("a\n")
		d.checkpoint(0, false)
		d.commit("b\n")
		f.failLease(d.lease)
		chunks, text, err := w.readCommitChunks(d.id, nil)
		if w.wantError("the failed stream", err, api.Failed); text != "a\nb\n" {
			t.Errorf("got %q before the error", text)
		}

		clear(f.contexts) // a retry sends them again
		must.Get(pb.NewJobServiceClient(w.conn).RetryJob(w.ctx, &pb.RetryJobRequest{Id: d.id}))
		w.wantError("a commit from before the retry", d.sendCommit(w, 3, "x\n", nil), api.Stale)
		d.lease = f.nextGrant()
		d.commit("c\n")
		d.checkpoint(0, true)

		endOtherStreams := func() {
			for range 3 {
				f.startStream(takesAppends).checkpoint(0, true)
			}
		}
		must.Get(io.ReadAll(must.Get(w.client.Result(w.ctx, d.id)))) // reading confirms nothing
		endOtherStreams()
		chunks, text, err = w.readCommitChunks(d.id, chunks[1].ResumeToken)
		if text != "b\nc\n" || err != nil {
			t.Fatalf("got %q, %v after the retry", text, err)
		}

		must.OK(t, w.client.ConfirmUpTo(w.ctx, d.id, chunks[2].ResumeToken))
		time.Sleep(time.Second)
		endOtherStreams()
		_, err = w.client.Get(w.ctx, d.id)
		w.wantError("a stream whose results are confirmed", err, api.NotFound)
	})
}

func TestStreamResults_ReplacementInheritsOffsets(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		f := w.attachStreamWorker("w1")
		old := f.startStream(followsFile)
		base := strings.Repeat("files", 500_000)
		must.OK(t, old.sendCommit(w, 1, "a\n", &base))
		must.OK(t, old.sendCommit(w, 2, "b\n", nil))
		_, err := w.client.Submit(w.ctx, newSpec(takesAppends), "", api.Replacing(old.id))
		w.wantError("a replacement that takes appends", err, api.Invalid)

		d := f.startStream(followsFile, api.Replacing(old.id))
		d.checkpoint(0, false)
		if _, text, err := w.readCommitChunks(old.id, nil); text != "a\nb\n" || api.CodeOf(err) != api.Cancelled {
			t.Errorf("the old stream has %q, %v", text, err)
		}
		must.OK(t, w.client.Remove(w.ctx, old.id))

		offsets := func() *workpb.GetOffsetsResponse {
			return must.Get(workpb.NewStreamServiceClient(w.conn).GetOffsets(w.ctx, &workpb.GetOffsetsRequest{Proof: d.proof()}))
		}
		if got := offsets(); got.CommitNumber != 2 || string(got.OffsetsHead) != "2" || string(got.OffsetsBase) != base {
			t.Errorf("got commit %d, the head %q and a base of %d bytes", got.CommitNumber, got.OffsetsHead, len(got.OffsetsBase))
		}
		must.OK(t, d.sendCommit(w, 3, "c\n", new("")))
		if got := offsets(); len(got.OffsetsBase) > 0 {
			t.Error("an empty base doesn't replace the earlier one")
		}
	})
}

func TestStreamResults_AreRefusedIfJobNamesSink(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		d := w.attachStreamWorker("w1").startStream(func(s *pb.JobSpec) {
			takesAppends(s)
			s.Sink = &pb.Sink{Files: &pb.FileSink{Folder: "/out"}}
		})
		_, err := workpb.NewStreamServiceClient(w.conn).GetOffsets(w.ctx, &workpb.GetOffsetsRequest{Proof: d.proof()})
		w.wantError("the driver", err, api.Conflict)
		_, _, err = w.readCommitChunks(d.id, nil)
		w.wantError("a reader", err, api.Conflict)
	})
}

// appendOnce makes a single call, as the producer "p".
func (d *fakeDriver) appendOnce(position int64, lines string) error {
	request := &pb.AppendRequest{Id: d.id, Producer: "p", FromPosition: position, ToPosition: position + 1, Data: []byte(lines)}
	_, err := pb.NewJobServiceClient(d.conn).Append(d.ctx, request)
	return err
}

// producersMayWait returns what a coordinator tells a driver that has read the input up to its end.
func (d *fakeDriver) producersMayWait(w *testCoordinator, end int) bool {
	ctx, cancel := context.WithCancel(w.ctx)
	defer cancel()
	request := &workpb.ReadInputRequest{Proof: d.proof(), Position: int64(end)}
	return must.Get(must.Get(workpb.NewStreamServiceClient(w.conn).ReadInput(ctx, request)).Recv()).GetProducersMayWait()
}

func (w *testCoordinator) hasNote(id string, kind *note.Kind) bool {
	return slices.ContainsFunc(must.Get(w.client.Get(w.ctx, id)).GetNotes(), kind.Is)
}

// smallStore has room for a number of bytes of jobs' data.
type smallStore struct {
	store.Store
	bytes int64
}

func (s smallStore) Spare() int64 {
	spare := s.bytes
	for object := range s.List(context.Background(), "jobs/", "") {
		spare -= object.Size
	}
	return spare
}

// Input is deleted only after its results are committed, so whatever the input uses up, commits must go on.
func TestAppend_LeavesRoomForCommits(t *testing.T) {
	for name, c := range map[string]struct {
		config                        Config
		streams, appends, appendBytes int
	}{
		"in the store":                   {Config{Store: smallStore{store.NewMemory(), storeBytesKeptFromInput + 5<<20}}, 1, 80, 900_000},
		"in the owner's share of memory": {Config{MaxMemoryBytes: 256 << 20}, 45, 16, 60_000},
	} {
		t.Run(name, func(t *testing.T) {
			c.config.LeaseDuration = time.Hour
			withCoordinator(t, c.config, func(w *testCoordinator) {
				f := w.attachStreamWorker("w1")
				var drivers []*fakeDriver
				for range c.streams {
					f.sendCredit(2)
					drivers = append(drivers, f.startStream(takesAppends))
				}

				lines := numberedLines(1, c.appendBytes)
				for i := range c.appends * c.streams {
					time.Sleep(10 * time.Millisecond)
					d, position := drivers[i%c.streams], i/c.streams
					if err := d.appendOnce(int64(position), lines); err != nil {
						refusal := w.wantError("an append", err, api.Full)
						if !note.StreamInputFull.Is(refusal.Note) || !w.hasNote(d.id, note.StreamInputFull) {
							t.Errorf("the refusal or the job has no note: %v", refusal)
						}
						if !d.producersMayWait(w, position*len(lines)) {
							t.Error("the input is idle while a producer is refused")
						}
						d.commit(lines)
						return
					}
				}
				t.Error("no append was refused")
			})
		})
	}
}

func TestReadInput_LeavesMemoryForCommits(t *testing.T) {
	withCoordinator(t, Config{MaxMemoryBytes: 64 << 20, LeaseDuration: time.Hour}, func(w *testCoordinator) {
		f := w.attachStreamWorker("w1")
		var d *fakeDriver
		for range 5 {
			d = f.startStream(takesAppends)
			for i := range int64(20) {
				must.OK(t, d.appendOnce(i, numberedLines(1, 990_000)))
			}
			// A driver that waits for its commit receives nothing.
			must.Get(workpb.NewStreamServiceClient(w.conn).ReadInput(w.ctx, &workpb.ReadInputRequest{Proof: d.proof()}))
			synctest.Wait()
		}
		d.commit("x\n")
	})
}

func TestReadInput_IsNotIdleUntilProducersCanHaveFoundNewLeader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, net := store.NewMemory(), &fakeNetwork{}
		first := newTestCoordinator(t, net, durableConfig(s, firstAddress))
		defer first.close()
		d := first.attachStreamWorker("w1").startStream(takesAppends)
		if d.producersMayWait(first, 0) {
			t.Error("the input of a new stream isn't idle")
		}

		first.kill()
		w := newTestCoordinator(t, net, durableConfig(s, secondAddress))
		defer w.close()
		client := net.dialBoth(t)
		defer client.Close()
		must.Get(client.Get(w.ctx, d.id))
		for _, want := range []bool{true, true, false} {
			if got := d.producersMayWait(w, 0); got != want {
				t.Errorf("producers may wait: got %v, want %v", got, want)
			}
			time.Sleep(producerReconnectTime * 2 / 3)
		}
	})
}

// After a failover that has lost a job, another job can have its number.
func TestReadInput_RefusesLeaseWhoseFactsWereLost(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		d := w.attachStreamWorker("w1").startStream(takesAppends)
		d.lease.Fence.Term, d.lease.Fence.RequiredFacts = 0, 1<<40
		_, err := d.readInput(w, 0)
		w.wantError("the read", err, api.Stale)
	})
}

func TestStreamResults_RefuseTokenOfAnotherCluster(t *testing.T) {
	var token []byte
	for range 2 {
		withCoordinator(t, Config{}, func(w *testCoordinator) {
			d := w.attachStreamWorker("w1").startStream(takesAppends)
			d.commit("a\n")
			d.checkpoint(0, true)
			chunks, _, err := w.readCommitChunks(d.id, token)
			if token == nil {
				token = chunks[1].ResumeToken
				return
			}
			w.wantError("the read", err, api.Invalid)
			w.wantError("the confirmation", w.client.ConfirmUpTo(w.ctx, d.id, token), api.Invalid)
		})
	}
}

func TestStreamResults_OffsetsCountAgainstOwnersMemory(t *testing.T) {
	withCoordinator(t, Config{MaxMemoryBytes: 64 << 20}, func(w *testCoordinator) {
		f := w.attachStreamWorker("w1")
		base := strings.Repeat("x", 6<<20)
		must.OK(t, f.startStream(followsFile).sendCommit(w, 1, "a\n", &base))
		time.Sleep(time.Second)
		w.wantError("a second large base", f.startStream(followsFile).sendCommit(w, 1, "a\n", &base), api.Full)
	})
}

func TestStreamResults_OfEarlierJobAreNamedUntilConfirmed(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		f := w.attachStreamWorker("w1")
		withBookmark := func(s *pb.JobSpec) {
			followsFile(s)
			s.Bookmark = "b"
		}
		old := f.startStream(withBookmark)
		old.commit("a\n")
		old.checkpoint(0, true)

		d := f.startStream(withBookmark)
		if !w.hasNote(d.id, note.StreamEarlierResults) {
			t.Error("the new job doesn't name the results that it skips")
		}
		chunks, _, err := w.readCommitChunks(old.id, nil)
		must.OK(t, err, w.client.ConfirmUpTo(w.ctx, old.id, chunks[1].ResumeToken))
		if w.hasNote(d.id, note.StreamEarlierResults) {
			t.Error("the new job names results that are confirmed")
		}
	})
}

// damageInput appends a small record, a large one that gets its own object, and another small one. It then changes that object.
func damageInput(w *testCoordinator, s store.Store, id string, change func([]byte) []byte) {
	a, b := must.Get(w.client.Producer(w.ctx, id, "a")), must.Get(w.client.Producer(w.ctx, id, "b"))
	must.OK(w, a.Append(w.ctx, []byte("a1\n"), 5), b.Append(w.ctx, []byte("b1\n"), 7))
	must.OK(w, b.Append(w.ctx, []byte(numberedLines(0, 200_000)), 9), a.Append(w.ctx, []byte("a2\n"), 6))
	changeInputObject(w, s, change)
}

// changeInputObject replaces the only object of appended input. A nil result deletes it.
func changeInputObject(w *testCoordinator, s store.Store, change func([]byte) []byte) {
	var objects []store.Object
	for object, err := range s.List(w.ctx, fmt.Sprintf("jobs/1/stage-%d/", jobdata.StreamInputStage), "") {
		must.OK(w, err)
		objects = append(objects, object)
	}
	if len(objects) != 1 {
		w.Fatalf("the input has the objects %v", objects)
	}
	name := objects[0].Name
	data := change(must.Get(store.ReadAll(w.ctx, s, name, 0, -1)))
	must.OK(w, s.Delete(w.ctx, name))
	if data != nil {
		must.OK(w, s.Create(w.ctx, name, bytes.NewReader(data)))
	}
}

func TestReadInput_NamesDamagedRecords(t *testing.T) {
	for name, change := range map[string]func([]byte) []byte{
		"missing":   func([]byte) []byte { return nil },
		"empty":     func(data []byte) []byte { return data[:0] },
		"truncated": func(data []byte) []byte { return data[:len(data)/2] },
		"corrupt":   func(data []byte) []byte { data[len(data)/2] ^= 1; return data },
	} {
		s := store.NewMemory()
		withCoordinator(t, durableConfig(s, firstAddress), func(w *testCoordinator) {
			d := w.attachStreamWorker("w1").startStream(takesAppends)
			damageInput(w, s, d.id, change)

			const lost = `(those of producer "b" from position 7 to 9)`
			got, err := d.readInput(w, 0)
			if got != "a1\nb1\n" || err == nil || !note.InputDamaged.Is(api.AsError(err).Note) || !strings.Contains(err.Error(), lost) {
				w.Errorf("%s: got %.20q and %v", name, got, err)
			}

			request := &workpb.ReadInputRequest{Proof: d.proof(), Position: 6, SkipsDamage: true}
			stream := must.Get(workpb.NewStreamServiceClient(w.conn).ReadInput(w.ctx, request))
			gap, next := must.Get(stream.Recv()), must.Get(stream.Recv())
			if gap.SkippedBytes != int64(len(numberedLines(0, 200_000))) || !strings.Contains(gap.SkippedRecords, lost) || string(next.Data) != "a2\n" {
				w.Errorf("%s: got %v, and then %v", name, gap, next)
			}
		})
	}
}

// The command advances its position by a random step, so only the bytes identify its records.
func TestReadInput_OmitsPositionsOfCommand(t *testing.T) {
	s := store.NewMemory()
	withCoordinator(t, durableConfig(s, firstAddress), func(w *testCoordinator) {
		d := w.attachStreamWorker("w1").startStream(takesAppends)
		lines := numberedLines(0, 200_000)
		must.OK(w, must.Get(w.client.Producer(w.ctx, d.id, "stdin")).Append(w.ctx, []byte(lines), 7654321))
		changeInputObject(w, s, func(data []byte) []byte { return data[:0] })

		lost := fmt.Sprintf(`bytes 0 to %d of the input (those of producer "stdin")`, len(lines))
		if _, err := d.readInput(w, 0); err == nil || !strings.Contains(err.Error(), lost) {
			w.Errorf("got %v, want %s", err, lost)
		}
	})
}

// The appends before the damage are still read, so they must not be sent again.
func TestReadInput_NamesOnlyDamagedPartOfSpill(t *testing.T) {
	s := store.NewMemory()
	withCoordinator(t, durableConfig(s, firstAddress), func(w *testCoordinator) {
		d := w.attachStreamWorker("w1").startStream(takesAppends)
		producers := []*api.Producer{must.Get(w.client.Producer(w.ctx, d.id, "a")), must.Get(w.client.Producer(w.ctx, d.id, "b"))}
		lines := numberedLines(0, 60_000)
		count := state.MaxInlineGroupBytes/len(lines) + 1
		for i := range count {
			must.OK(w, producers[i%2].Append(w.ctx, []byte(lines), int64(i+1)))
		}
		time.Sleep(time.Second) // the spill ends
		changeInputObject(w, s, func(data []byte) []byte { return data[:len(data)-100] })

		got, err := d.readInput(w, 0)
		lost := fmt.Sprintf("(those of producer %q from position %d to %d)", []string{"b", "a"}[count%2], count-2, count)
		if got != strings.Repeat(lines, count-1) || err == nil || !strings.Contains(err.Error(), lost) {
			w.Errorf("got %d bytes and %v, want %s", len(got), err, lost)
		}
	})
}

// briefOutageStore fails the next read of appended input with each error that it is sent.
type briefOutageStore struct {
	store.Store
	faults chan error
}

func (s briefOutageStore) Read(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	if len(s.faults) > 0 && strings.Contains(name, fmt.Sprint("stage-", jobdata.StreamInputStage)) {
		return nil, <-s.faults
	}
	return s.Store.Read(ctx, name, offset, length)
}

func TestReadInput_OutageIsNoDamage(t *testing.T) {
	s := briefOutageStore{store.NewMemory(), make(chan error, 1)}
	withCoordinator(t, durableConfig(s, firstAddress), func(w *testCoordinator) {
		d := w.attachStreamWorker("w1").startStream(takesAppends)
		lines := numberedLines(0, 200_000)
		must.OK(w, must.Get(w.client.Producer(w.ctx, d.id, "p")).Append(w.ctx, []byte(lines), 1))

		s.faults <- io.ErrClosedPipe
		if _, err := d.readInput(w, 0); api.CodeOf(err) != api.Unavailable {
			w.Errorf("got %v while the store is unreachable", err)
		}
		s.faults <- store.ErrMissing
		if got, err := d.readInput(w, 0); got != lines || err != nil {
			w.Errorf("got %d bytes and %v after the object was missing once", len(got), err)
		}
	})
}

// keepLate ends the driver's lease with one late record as a dead letter, out of ten records.
func (d *fakeDriver) keepLate(text string, isLast bool) {
	d.Helper()
	outcome := newOutcome(d.lease, "checkpoint")
	outcome.Class, outcome.IsLast = pb.OutcomeClass_OUTCOME_CLASS_DONE_WITH_SKIPS, isLast
	outcome.Counters = &pb.Counters{RecordsIn: 10, RecordsSkipped: 1}
	outcome.LateDeadLetters = 1
	outcome.DeadLetters = newOutcome(d.lease, text).GetOutput()
	d.report(outcome)
	if reason := d.nextAck().GetRefusalReason(); reason != "" {
		d.Fatalf("the checkpoint was refused: %s", reason)
	}
	if !isLast {
		d.lease = d.nextGrant()
	}
}

func TestLateRecords_CountForMaxBadOnlyAtTheEnd(t *testing.T) {
	count, percent := jobspec.NewBadRecordCountLimit, jobspec.NewBadRecordPercentLimit
	for limit, isIncomplete := range map[*pb.BadRecordLimit]bool{count(0): true, count(2): true, count(3): false, percent(5): true, percent(10): false} {
		withCoordinator(t, Config{}, func(w *testCoordinator) {
			d := w.attachStreamWorker("w").startStream(func(s *pb.JobSpec) {
				followsFile(s)
				s.Limits = &pb.Limits{MaxBad: limit}
			})
			budget := d.lease.GetDeadLetterBudget()
			d.keepLate("a", false)
			d.keepLate("b", false)
			if d.lease.GetDeadLetterBudget() != budget {
				t.Errorf("--max-bad %s: late records have used up the budget for bad ones", limit)
			}
			d.keepLate("c", true)
			job := must.Get(w.client.Get(w.ctx, d.id))
			if job.GetState() != pb.JobState_JOB_STATE_PARTIAL || job.GetIncomplete() != isIncomplete {
				t.Errorf("--max-bad %s: got %v", limit, job)
			}
		})
	}
}

func TestDeadLetters_MakeStreamWaitUntilDropped(t *testing.T) {
	withCoordinator(t, Config{maxStreamQueueBytes: 100}, func(w *testCoordinator) {
		d := w.attachStreamWorker("w").startStream(followsFile)
		for _, wantFull := range []bool{false, true} {
			d.keepLate(strings.Repeat("x", 60), false)
			if d.lease.GetDeadLettersFull() != wantFull || w.hasNote(d.id, note.StreamDeadLettersFull) != wantFull {
				t.Fatalf("got the lease %v, want it and the job's notes to say full: %v", d.lease, wantFull)
			}
		}

		must.OK(t, w.client.DropDeadLetters(w.ctx, d.id))
		d.checkpoint(0, false)
		if d.lease.GetDeadLettersFull() || w.hasNote(d.id, note.StreamDeadLettersFull) {
			t.Error("the stream still waits")
		}
		d.checkpoint(0, true)
		if job := must.Get(w.client.Get(w.ctx, d.id)); !job.GetIncomplete() {
			t.Errorf("dropping the dead letters has made the result complete: %v", job)
		}
	})
}
