package coordinator

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"

	"google.golang.org/protobuf/encoding/protowire"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/storetest"
)

// readOutcome is the data and the error of one read.
type readOutcome struct {
	data string
	err  error
}

// readResultAsync reads a result in the background.
func (w *testCoordinator) readResultAsync(id string, options ...api.ResultOption) <-chan readOutcome {
	read := make(chan readOutcome, 1)
	go func() {
		r, err := w.client.Result(w.ctx, id, options...)
		if err != nil {
			read <- readOutcome{"", err}
			return
		}
		defer r.Close()
		data, err := io.ReadAll(r)
		read <- readOutcome{string(data), err}
	}()
	return read
}

// readResult reads a whole result.
func (w *testCoordinator) readResult(id string) string {
	w.Helper()
	r := <-w.readResultAsync(id)
	must.OK(w, r.err)
	return r.data
}

func TestReadResult_KeepsSourceOrder(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		const batches = 20
		content := func(i int64) string { return strings.Repeat(fmt.Sprintf("%d,", i), 1+int(i)*200) }
		f := w.attach("w1", 1)
		job, err := w.client.Submit(w.ctx, newSpec(), "")
		must.OK(w, err)
		f.sendCredit(batches + 1)
		f.reportPlan(newPlan(batches))
		leases := f.nextGrants(batches)
		// Finish the leases in reverse order, and put every second output into the store.
		for i := range leases {
			l := leases[batches-1-i]
			o := newOutcome(l, content(l.GetRange().GetFrom()))
			if i%2 == 0 {
				o = f.storedOutcome(l, content(l.GetRange().GetFrom()))
			}
			f.report(o)
		}
		var want []string
		for i := range int64(batches) {
			want = append(want, content(i))
		}
		w.wantResumableResult(job.GetId(), strings.Join(want, "\n"))
		all, err := w.readChunks(job.GetId(), nil)
		must.OK(w, err)
		var past workpb.ResumeToken
		must.OK(w, proto.Unmarshal(all[len(all)-1].GetResumeToken(), &past))
		past.OutputsRead++
		_, err = w.readChunks(job.GetId(), model.MustMarshal(&past))
		w.wantError("resuming past the end", err, api.Conflict)
		_, err = w.readChunks(job.GetId(), []byte("nonsense"))
		w.wantError("a malformed token", err, api.Invalid)
	})
}

func TestReadResult_RefusesTokenOfAnotherJob(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		first := w.runJob(w.attach("w1", 1), 1, func(int64) string { return "a\n" })
		second := w.runJob(w.attach("w1", 2), 2, func(int64) string { return "b\n" })
		all, err := w.readChunks(first.GetId(), nil)
		must.OK(w, err)
		_, err = w.readChunks(second.GetId(), all[len(all)-1].GetResumeToken())
		w.wantError("the token of another job", err, api.Invalid)
	})
}

// readChunks makes one call of ReadResult.
func (w *testCoordinator) readChunks(id string, token []byte) (all []*pb.ReadResultResponse, err error) {
	stream, err := pb.NewJobServiceClient(w.conn).ReadResult(w.ctx, &pb.ReadResultRequest{Id: id, ResumeToken: token})
	must.OK(w, err)
	for {
		m, err := stream.Recv()
		if err == io.EOF {
			return all, nil
		} else if err != nil {
			return all, err
		}
		all = append(all, m)
	}
}

func joinChunks(all []*pb.ReadResultResponse) string {
	var file strings.Builder
	for _, m := range all {
		file.Write(m.GetData())
	}
	return file.String()
}

// wantResumableResult checks that a result has the wanted content when it is resumed after any of its chunks. It also
// resumes a second time, after the header of the first resumed read.
func (w *testCoordinator) wantResumableResult(id, want string) {
	w.Helper()
	all, err := w.readChunks(id, nil)
	must.OK(w, err)
	for i, last := range all {
		for range 2 {
			rest, err := w.readChunks(id, last.GetResumeToken())
			if got := joinChunks(all[:i+1]) + joinChunks(rest); err != nil || got != want {
				w.Fatalf("resumed after chunk %d: got %d bytes, %.200q, %v; want %d, %.200q", i, len(got), got, err, len(want), want)
			}
			last = rest[0]
		}
	}
}

func TestReadResult_ChunksFormOneFile(t *testing.T) {
	long := strings.Repeat("x", maxChunkBytes+10)
	for _, test := range []struct {
		format      pb.Format
		outputs     []string
		empty, want string
	}{
		{pb.Format_FORMAT_CSV, []string{"", long + "\n", "b\n"}, "", "line\n" + long + "\nb\n"},
		{pb.Format_FORMAT_CSV, []string{""}, "", "line\n"},
		{pb.Format_FORMAT_JSON, []string{"{}", "", "{}\n", "{}"}, "", "{}\n{}\n{}"},
		{pb.Format_FORMAT_LINES, []string{"a", long, "b"}, "", "a\n" + long + "\nb"},
		{pb.Format_FORMAT_LINES, []string{"\xff", "a", "b"}, "", "\xffab"},
		{pb.Format_FORMAT_PARQUET, []string{"rows"}, "no rows", "rows"},
		{pb.Format_FORMAT_PARQUET, []string{""}, "no rows", "no rows"},
	} {
		withCoordinator(t, Config{}, func(w *testCoordinator) {
			f := w.attach("w1", 1)
			job, err := w.client.Submit(w.ctx, newSpec(), "")
			must.OK(w, err)
			p := newPlan(int64(len(test.outputs)))
			p.ResultFormat, p.EmptyResult = test.format, []byte(test.empty)
			f.sendCredit(10)
			f.reportPlan(p)
			for i, l := range f.nextGrants(len(test.outputs)) {
				if test.outputs[i] == "" {
					f.completeLease(l, "")
				} else {
					f.report(f.storedOutcome(l, test.outputs[i]))
				}
			}
			w.wantResumableResult(job.GetId(), test.want)
		})
	}
}

func TestReadResult_ReturnsEmptyResult(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		for _, option := range []api.SubmitOption{api.ReadOnce(), api.KeepFor(time.Minute)} {
			job := w.runJob(w.attach("w1", uint64(time.Now().UnixNano())), 1, func(int64) string { return "" }, option)
			if got := w.readResult(job.GetId()); got != "" {
				t.Errorf("got the result %q, want it empty", got)
			}
			time.Sleep(time.Second)
		}
	})
}

func TestReadResult_WaitsForJobEndByDefault(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		f := w.attach("w1", 1)
		submit := func() string {
			job, err := w.client.Submit(w.ctx, newSpec(), "")
			must.OK(w, err)
			return job.GetId()
		}
		id := submit()
		read := w.readResultAsync(id)
		f.sendCredit(3)
		f.reportPlan(newPlan(2))
		leases := f.nextGrants(2)
		f.completeLease(leases[0], "a")
		synctest.Wait()
		if len(read) > 0 {
			t.Error("the read ended before the job was done")
		}
		f.completeLease(leases[1], "b")
		if r := <-read; r.err != nil || r.data != "a\nb" {
			t.Errorf("got the result %q, %v, want ab", r.data, r.err)
		}
		id = submit()
		read = w.readResultAsync(id)
		synctest.Wait()
		_, err := w.client.Cancel(w.ctx, id, "")
		must.OK(w, err)
		w.wantError("the result of a cancelled job", (<-read).err, api.Cancelled)
	})
}

func TestReadOnceResult_StreamsWhileJobRuns(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		f := w.attach("w1", 1)
		job := w.submitReadOnce("")
		f.sendCredit(3)
		f.reportPlan(newPlan(2))
		leases := f.nextGrants(2)
		f.completeLease(leases[0], "a")
		r, err := w.client.Result(w.ctx, job.GetId())
		must.OK(w, err)
		first := make([]byte, 1)
		if _, err = io.ReadFull(r, first); err != nil || string(first) != "a" {
			t.Errorf("got the first output %q, %v, want a", first, err)
		}
		f.completeLease(leases[1], "b")
		if rest, err := io.ReadAll(r); err != nil || string(rest) != "\nb" {
			t.Errorf("got the rest %q, %v, want b", rest, err)
		}
		// The last part of the result is kept for a while, so that a client can resume.
		if got := w.readResult(job.GetId()); got != "a\nb" {
			t.Errorf("an immediate second read: got %q, want ab", got)
		}
		time.Sleep(2 * resumeGracePeriod)
		w.wantError("a late second read", (<-w.readResultAsync(job.GetId())).err, api.Conflict)
	})
}

// Many tiny outputs don't stall a job whose result is read once.
func TestReadOnceResult_ManySmallOutputsDoNotStallJob(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		const batches = 5_000
		f := w.attach("w1", 1)
		read := w.readResultAsync(w.submitReadOnce("").GetId())
		f.sendCredit(1)
		f.reportPlan(newPlan(batches))
		for range batches {
			f.sendCredit(1)
			f.completeLease(f.nextGrants(1)[0], "\n")
		}
		if r := <-read; r.err != nil || len(r.data) != batches {
			t.Errorf("%d of %d outputs were read, %v", len(r.data), batches, r.err)
		}
	})
}

// An output of a read-once result is deleted only when it is certain that the client has received it.
func TestReadOnceResult_IsDeletedOnlyAfterDelivery(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		const batches, size = 12, 4 << 20
		f := w.attach("w1", 1)
		job := w.submitReadOnce("")
		f.sendCredit(batches + 1)
		f.reportPlan(newPlan(batches))
		for i, l := range f.nextGrants(batches) {
			f.report(f.storedOutcome(l, strings.Repeat(string('a'+rune(i)), size-1)+"\n"))
		}
		w.waitForState(job.GetId(), pb.JobState_JOB_STATE_DONE)
		stream, err := pb.NewJobServiceClient(w.conn).ReadResult(w.ctx, &pb.ReadResultRequest{Id: job.GetId()})
		must.OK(w, err)
		synctest.Wait()
		if n := len(w.listJobObjects()); n != batches {
			t.Errorf("before the read: %d outputs remain, want %d", n, batches)
		}
		var token []byte
		for got := 0; got < 8*size; {
			m, err := stream.Recv()
			must.OK(w, err)
			token = m.GetResumeToken()
			got += len(m.GetData())
		}
		synctest.Wait()
		if n := len(w.listJobObjects()); n > batches-1 || n < batches-4 {
			t.Errorf("after reading 8 outputs: %d remain, want %d to %d", n, batches-4, batches-1)
		}
		rest, err := w.readChunks(job.GetId(), token)
		if got := joinChunks(rest); err != nil || len(got) != 4*size || got[0] != 'i' || got[len(got)-2] != 'l' {
			t.Errorf("the resumed read got %d bytes, %v, want the last 4 outputs", len(got), err)
		}
		w.wantError("a read from the start", (<-w.readResultAsync(job.GetId())).err, api.Conflict)
	})
}

// A damaged output gives an error that names the object, never a shorter result.
func TestReadResult_DamagedOutputIsError(t *testing.T) {
	for what, damage := range map[string]func(w *testCoordinator, name string, whole []byte){
		"missing": func(*testCoordinator, string, []byte) {},
		"truncated": func(w *testCoordinator, name string, whole []byte) {
			must.OK(w, w.store.Create(w.ctx, name, bytes.NewReader(whole[:9])))
		},
		"empty": func(w *testCoordinator, name string, _ []byte) {
			must.OK(w, w.store.Create(w.ctx, name, bytes.NewReader(nil)))
		},
		"doubled": func(w *testCoordinator, name string, b []byte) {
			must.OK(w, w.store.Create(w.ctx, name, bytes.NewReader(append(b, b...))))
		},
		"a changed byte": func(w *testCoordinator, name string, b []byte) {
			b[jobdata.ChunkHeaderBytes] ^= 1
			must.OK(w, w.store.Create(w.ctx, name, bytes.NewReader(b)))
		},
		"other data": func(w *testCoordinator, name string, _ []byte) {
			must.OK(w, w.store.Create(w.ctx, name, strings.NewReader("something")))
		},
	} {
		t.Run(what, func(t *testing.T) {
			withCoordinator(t, Config{}, func(w *testCoordinator) {
				f := w.attach("w1", 1)
				job, err := w.client.Submit(w.ctx, newSpec(), "")
				must.OK(w, err)
				f.sendCredit(2)
				f.reportPlan(newPlan(1))
				o := f.storedOutcome(f.nextGrant(), "content")
				f.report(o)
				w.waitForState(job.GetId(), pb.JobState_JOB_STATE_DONE)
				name := o.GetOutput().GetObject()
				must.OK(w, w.store.Delete(w.ctx, name))
				damage(w, name, encodeFrames("content"))
				if err := w.wantError("the damaged result", (<-w.readResultAsync(job.GetId())).err, api.Internal); !strings.Contains(err.Message, name) {
					t.Errorf("got %q, want it to name %s", err.Message, name)
				}
			})
		})
	}
}

func TestReadResult_FailsOnFileSinkLimitOrShutdown(t *testing.T) {
	withCoordinator(t, Config{MaxJobWatchers: 1}, func(w *testCoordinator) {
		files := w.submitReadOnce("", func(s *pb.JobSpec) { s.Sink = &pb.Sink{Files: &pb.FileSink{Folder: "/out"}} })
		_, err := w.client.Result(w.ctx, files.GetId())
		if e := w.wantError("the result of a file sink", err, api.Conflict); !strings.Contains(e.Message, "/out") {
			t.Errorf("got %q, want it to name the folder", e.Message)
		}
		read := w.readResultAsync(w.submitReadOnce("").GetId())
		synctest.Wait()
		_, err = readWithoutRetries(w.ctx, pb.NewJobServiceClient(w.conn), w.submitReadOnce("").GetId())
		w.wantError("a reader over the limit", err, api.Full)
		w.stop()
		w.wantError("the reader", (<-read).err, api.Unavailable)
	})
}

func TestReadResult_StalledReaderBlocksNoOtherCall(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		f := w.attach("w1", 1)
		job := w.runJob(f, 8, func(int64) string { return strings.Repeat("x\n", 30_000) })
		stream, err := pb.NewJobServiceClient(w.conn).ReadResult(w.ctx, &pb.ReadResultRequest{Id: job.GetId()})
		must.OK(w, err)
		synctest.Wait()
		_, err = w.client.Get(w.ctx, job.GetId()) // other calls still work
		must.OK(w, err)
		got := 0
		for {
			m, err := stream.Recv()
			if errors.Is(err, io.EOF) {
				break
			}
			must.OK(w, err)
			got += len(m.GetData())
		}
		if got != 8*60_000 {
			t.Errorf("got %d bytes, want 480,000", got)
		}
	})
}

// appendField appends a field that holds bytes to an encoded message.
func appendField(message []byte, number protowire.Number, value string) []byte {
	return protowire.AppendString(protowire.AppendTag(message, number, protowire.BytesType), value)
}

// recordFrame encodes a frame of records, as workers do.
func recordFrame(header, body string) []byte {
	return appendField(appendField(nil, 2, header), 1000, body)
}

// runArrowJob runs a job whose outputs each have a schema and one record batch.
func (w *testCoordinator) runArrowJob(f *fakeWorker, schemas ...string) *pb.Job {
	w.Helper()
	job, err := w.client.Submit(w.ctx, newSpec(), "")
	must.OK(w, err)
	p := newPlan(int64(len(schemas)))
	p.Stages[0].Output, p.ResultFormat = workpb.OutputKind_OUTPUT_KIND_ARROW, pb.Format_FORMAT_ARROW
	f.sendCredit(uint32(len(schemas)) + 1)
	f.reportPlan(p)
	for i, l := range f.nextGrants(len(schemas)) {
		o := newOutcome(l, "x")
		o.Output.Kind = workpb.OutputKind_OUTPUT_KIND_ARROW
		o.Output.InlineData = jobdata.AppendFrame(jobdata.AppendFrame(jobdata.AppendFrame(nil, append(appendField(nil, 3, schemas[i]), recordFrame(schemas[i], "")...)), recordFrame(fmt.Sprint("batch ", i), "12345678")))
		f.report(o)
	}
	return w.waitForState(job.GetId(), pb.JobState_JOB_STATE_DONE)
}

// encodeIPCMessage encodes a message of an IPC stream.
func encodeIPCMessage(header, body string) string {
	padded := header + strings.Repeat("\x00", (8-len(header)%8)%8)
	return "\xff\xff\xff\xff" + string(binary.LittleEndian.AppendUint32(nil, uint32(len(padded)))) + padded + body
}

const ipcEnd = "\xff\xff\xff\xff\x00\x00\x00\x00"

func TestReadResult_JoinsArrowOutputsIntoOneStream(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		f := w.attach("w1", 1)
		job := w.runArrowJob(f, "the schema", "the schema")
		w.wantResumableResult(job.GetId(), encodeIPCMessage("the schema", "")+encodeIPCMessage("batch 0", "12345678")+encodeIPCMessage("batch 1", "12345678")+ipcEnd)

		id := w.runArrowJob(f, "a int64", "b utf8").GetId()
		got, err := w.readChunks(id, nil)
		if e := w.wantError("different columns", err, api.Conflict); !strings.Contains(e.Message, "first (a int64), then (b utf8)") {
			t.Errorf("got %q, want it to name the columns", e.Message)
		}
		_, err = w.readChunks(id, got[len(got)-1].GetResumeToken())
		w.wantError("different columns in a resumed read", err, api.Conflict)
	})
}

// compressFrames returns an output of compressed frames.
func (w *testCoordinator) compressFrames(frames ...[]byte) []byte {
	to := jobdata.Writer{Compress: true}
	for _, frame := range append(frames, nil) {
		must.OK(w, to.WriteFrame(frame))
	}
	return to.Buffered()
}

// Clients get the decompressed data of a compressed output. They get no data from a damaged frame.
func TestReadResult_DecompressesAndVerifiesFrames(t *testing.T) {
	s := storetest.NewCorruptingStore(store.NewMemory())
	withCoordinator(t, Config{Store: s}, func(w *testCoordinator) {
		f := w.attach("w1", 1)
		job, err := w.client.Submit(w.ctx, newSpec(), "")
		must.OK(w, err)
		p := newPlan(1)
		p.Stages[0].Output, p.ResultFormat = workpb.OutputKind_OUTPUT_KIND_ARROW, pb.Format_FORMAT_ARROW
		f.sendCredit(2)
		f.reportPlan(p)
		body := strings.Repeat("12345678", 20_000)
		schema, batch := recordFrame("schema", ""), recordFrame("batch", body)
		data, o := w.compressFrames(schema, batch), newOutcome(f.nextGrant(), "x")
		name := jobdata.OutputName(o.GetRange(), o.GetFence())
		must.OK(w, s.Create(w.ctx, name, bytes.NewReader(data)))
		o.Output = &workpb.Output{Kind: workpb.OutputKind_OUTPUT_KIND_ARROW, BatchCount: 1, Object: name, ObjectBytes: int64(len(data))}
		f.report(o)
		w.waitForState(job.GetId(), pb.JobState_JOB_STATE_DONE)

		lastPiece := int64(len(data) - jobdata.ChunkHeaderBytes - 1)
		s.CorruptByte(name, lastPiece, 1)
		if got := w.readResult(job.GetId()); got != encodeIPCMessage("schema", "")+encodeIPCMessage("batch", body)+ipcEnd {
			t.Errorf("got another result, of %d bytes", len(got))
		}
		s.CorruptByte(name, lastPiece, storetest.AllReads)
		chunks, err := w.readChunks(job.GetId(), nil)
		if got := joinChunks(chunks); err == nil || !strings.Contains(err.Error(), name) || !strings.HasPrefix(encodeIPCMessage("schema", ""), got) {
			t.Errorf("got %d bytes of a damaged output, %v", len(got), err)
		}
		w.wantFindings("a damaged output", name)
	})
}
