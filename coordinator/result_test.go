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
	"github.com/millrace/millrace/internal/storage/store/output"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/storetest"
)

// result is the data and the error of one read.
type result struct {
	data string
	err  error
}

// readAll reads a result in the background.
func (w *world) readAll(id string) <-chan result {
	read := make(chan result, 1)
	go func() {
		r, err := w.client.Result(w.ctx, id)
		if err != nil {
			read <- result{"", err}
			return
		}
		defer r.Close()
		data, err := io.ReadAll(r)
		read <- result{string(data), err}
	}()
	return read
}

// read reads a whole result.
func (w *world) read(id string) string {
	w.Helper()
	r := <-w.readAll(id)
	must.OK(w, r.err)
	return r.data
}

func TestResultKeepsOrder(t *testing.T) {
	inWorld(t, Config{}, func(w *world) {
		const batches = 20
		content := func(i int64) string { return strings.Repeat(fmt.Sprintf("%d,", i), 1+int(i)*200) }
		f := w.attach("w1", 1)
		job, err := w.client.Submit(w.ctx, spec(), "")
		must.OK(w, err)
		f.credit(batches + 1)
		f.plan(planOf(batches))
		leases := f.grants(batches)
		// Finish the leases in reverse order, and put every second output into the store.
		for i := range leases {
			l := leases[batches-1-i]
			o := outcome(l, content(l.GetRange().GetFrom()))
			if i%2 == 0 {
				o = f.stored(l, content(l.GetRange().GetFrom()))
			}
			f.report(o)
		}
		var want []string
		for i := range int64(batches) {
			want = append(want, content(i))
		}
		w.wantFile(job.GetId(), strings.Join(want, "\n"))
		all, err := w.chunks(job.GetId(), nil)
		must.OK(w, err)
		var past workpb.ResumeToken
		must.OK(w, proto.Unmarshal(all[len(all)-1].GetResumeToken(), &past))
		past.Outputs++
		_, err = w.chunks(job.GetId(), model.MustMarshal(&past))
		w.wantError("resuming past the end", err, api.Conflict)
		_, err = w.chunks(job.GetId(), []byte("nonsense"))
		w.wantError("a malformed token", err, api.Invalid)
	})
}

func TestATokenResumesOnlyItsOwnJob(t *testing.T) {
	inWorld(t, Config{}, func(w *world) {
		first := w.runJob(w.attach("w1", 1), 1, func(int64) string { return "a\n" })
		second := w.runJob(w.attach("w1", 2), 2, func(int64) string { return "b\n" })
		all, err := w.chunks(first.GetId(), nil)
		must.OK(w, err)
		_, err = w.chunks(second.GetId(), all[len(all)-1].GetResumeToken())
		w.wantError("the token of another job", err, api.Invalid)
	})
}

// chunks makes one call of ReadResult.
func (w *world) chunks(id string, token []byte) (all []*pb.ReadResultResponse, err error) {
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

// wantFile checks that a result has the wanted content when it is resumed after any of its chunks. It also resumes
// a second time, after the header of the first resumed read.
func (w *world) wantFile(id, want string) {
	w.Helper()
	all, err := w.chunks(id, nil)
	must.OK(w, err)
	for i, last := range all {
		for range 2 {
			rest, err := w.chunks(id, last.GetResumeToken())
			if got := joinChunks(all[:i+1]) + joinChunks(rest); err != nil || got != want {
				w.Fatalf("resumed after chunk %d: got %d bytes, %.200q, %v; want %d, %.200q", i, len(got), got, err, len(want), want)
			}
			last = rest[0]
		}
	}
}

func TestChunksAreOneFile(t *testing.T) {
	long := strings.Repeat("x", maxData+10)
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
		inWorld(t, Config{}, func(w *world) {
			f := w.attach("w1", 1)
			job, err := w.client.Submit(w.ctx, spec(), "")
			must.OK(w, err)
			p := planOf(int64(len(test.outputs)))
			p.ResultFormat, p.EmptyResult = test.format, []byte(test.empty)
			f.credit(10)
			f.plan(p)
			for i, l := range f.grants(len(test.outputs)) {
				if test.outputs[i] == "" {
					f.done(l, "")
				} else {
					f.report(f.stored(l, test.outputs[i]))
				}
			}
			w.wantFile(job.GetId(), test.want)
		})
	}
}

func TestAnEmptyResult(t *testing.T) {
	inWorld(t, Config{}, func(w *world) {
		for _, option := range []api.SubmitOption{api.ReadOnce(), api.KeepFor(time.Minute)} {
			job := w.runJob(w.attach("w1", uint64(time.Now().UnixNano())), 1, func(int64) string { return "" }, option)
			if got := w.read(job.GetId()); got != "" {
				t.Errorf("got the result %q, want it empty", got)
			}
			advance(time.Second)
		}
	})
}

func TestReaderOfAKeptResultWaitsForTheJob(t *testing.T) {
	inWorld(t, Config{}, func(w *world) {
		f := w.attach("w1", 1)
		submit := func() string {
			job, err := w.client.Submit(w.ctx, spec(), "")
			must.OK(w, err)
			return job.GetId()
		}
		id := submit()
		read := w.readAll(id)
		f.credit(3)
		f.plan(planOf(2))
		leases := f.grants(2)
		f.done(leases[0], "a")
		synctest.Wait()
		if len(read) > 0 {
			t.Error("the read ended before the job was done")
		}
		f.done(leases[1], "b")
		if r := <-read; r.err != nil || r.data != "a\nb" {
			t.Errorf("got the result %q, %v, want ab", r.data, r.err)
		}
		id = submit()
		read = w.readAll(id)
		synctest.Wait()
		_, err := w.client.Cancel(w.ctx, id, "")
		must.OK(w, err)
		w.wantError("the result of a cancelled job", (<-read).err, api.Cancelled)
	})
}

func TestReadOnceResultStreamsWhileTheJobRuns(t *testing.T) {
	inWorld(t, Config{}, func(w *world) {
		f := w.attach("w1", 1)
		job := w.submit("")
		f.credit(3)
		f.plan(planOf(2))
		leases := f.grants(2)
		f.done(leases[0], "a")
		r, err := w.client.Result(w.ctx, job.GetId())
		must.OK(w, err)
		first := make([]byte, 1)
		if _, err = io.ReadFull(r, first); err != nil || string(first) != "a" {
			t.Errorf("got the first output %q, %v, want a", first, err)
		}
		f.done(leases[1], "b")
		if rest, err := io.ReadAll(r); err != nil || string(rest) != "\nb" {
			t.Errorf("got the rest %q, %v, want b", rest, err)
		}
		// The last part of the result is kept for a while, so that a client can resume.
		if got := w.read(job.GetId()); got != "a\nb" {
			t.Errorf("an immediate second read: got %q, want ab", got)
		}
		advance(2 * resumeWithin)
		w.wantError("a late second read", (<-w.readAll(job.GetId())).err, api.Conflict)
	})
}

// Many tiny outputs don't stall a job whose result is read once.
func TestManySmallOutputsAreRead(t *testing.T) {
	inWorld(t, Config{}, func(w *world) {
		const batches = 5_000
		f := w.attach("w1", 1)
		read := w.readAll(w.submit("").GetId())
		f.credit(1)
		f.plan(planOf(batches))
		for range batches {
			f.credit(1)
			f.done(f.grants(1)[0], "\n")
		}
		if r := <-read; r.err != nil || len(r.data) != batches {
			t.Errorf("%d of %d outputs were read, %v", len(r.data), batches, r.err)
		}
	})
}

// An output of a read-once result is deleted only when it is certain that the client has received it.
func TestReadOnceResultIsDeletedBehindItsReader(t *testing.T) {
	inWorld(t, Config{}, func(w *world) {
		const batches, size = 12, 4 << 20
		f := w.attach("w1", 1)
		job := w.submit("")
		f.credit(batches + 1)
		f.plan(planOf(batches))
		for i, l := range f.grants(batches) {
			f.report(f.stored(l, strings.Repeat(string('a'+rune(i)), size-1)+"\n"))
		}
		w.waitForState(job.GetId(), pb.JobState_JOB_STATE_DONE)
		stream, err := pb.NewJobServiceClient(w.conn).ReadResult(w.ctx, &pb.ReadResultRequest{Id: job.GetId()})
		must.OK(w, err)
		synctest.Wait()
		if n := len(w.objects()); n != batches {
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
		if n := len(w.objects()); n > batches-1 || n < batches-4 {
			t.Errorf("after reading 8 outputs: %d remain, want %d to %d", n, batches-4, batches-1)
		}
		rest, err := w.chunks(job.GetId(), token)
		if got := joinChunks(rest); err != nil || len(got) != 4*size || got[0] != 'i' || got[len(got)-2] != 'l' {
			t.Errorf("the resumed read got %d bytes, %v, want the last 4 outputs", len(got), err)
		}
		w.wantError("a read from the start", (<-w.readAll(job.GetId())).err, api.Conflict)
	})
}

// A damaged output gives an error that names the object, never a shorter result.
func TestADamagedResultIsAnError(t *testing.T) {
	for what, damage := range map[string]func(w *world, name string, whole []byte){
		"missing": func(*world, string, []byte) {},
		"truncated": func(w *world, name string, whole []byte) {
			must.OK(w, w.store.Create(w.ctx, name, bytes.NewReader(whole[:9])))
		},
		"empty": func(w *world, name string, _ []byte) { must.OK(w, w.store.Create(w.ctx, name, bytes.NewReader(nil))) },
		"doubled": func(w *world, name string, b []byte) {
			must.OK(w, w.store.Create(w.ctx, name, bytes.NewReader(append(b, b...))))
		},
		"a changed byte": func(w *world, name string, b []byte) {
			b[output.HeaderBytes] ^= 1
			must.OK(w, w.store.Create(w.ctx, name, bytes.NewReader(b)))
		},
		"other data": func(w *world, name string, _ []byte) {
			must.OK(w, w.store.Create(w.ctx, name, strings.NewReader("something")))
		},
	} {
		t.Run(what, func(t *testing.T) {
			inWorld(t, Config{}, func(w *world) {
				f := w.attach("w1", 1)
				job, err := w.client.Submit(w.ctx, spec(), "")
				must.OK(w, err)
				f.credit(2)
				f.plan(planOf(1))
				o := f.stored(f.grant(), "content")
				f.report(o)
				w.waitForState(job.GetId(), pb.JobState_JOB_STATE_DONE)
				name := o.GetOutput().GetObject()
				must.OK(w, w.store.Delete(w.ctx, name))
				damage(w, name, framed("content"))
				if err := w.wantError("the damaged result", (<-w.readAll(job.GetId())).err, api.Internal); !strings.Contains(err.Message, name) {
					t.Errorf("got %q, want it to name %s", err.Message, name)
				}
			})
		})
	}
}

func TestReadResultErrors(t *testing.T) {
	inWorld(t, Config{MaxReaders: 1}, func(w *world) {
		files := w.submit("", func(s *pb.JobSpec) { s.Sink = &pb.Sink{Files: &pb.FileSink{Folder: "/out"}} })
		_, err := w.client.Result(w.ctx, files.GetId())
		if e := w.wantError("the result of a file sink", err, api.Conflict); !strings.Contains(e.Message, "/out") {
			t.Errorf("got %q, want it to name the folder", e.Message)
		}
		read := w.readAll(w.submit("").GetId())
		synctest.Wait()
		w.wantError("a reader over the limit", (<-w.readAll(w.submit("").GetId())).err, api.Full)
		w.stop()
		w.wantError("the reader", (<-read).err, api.Unavailable)
	})
}

func TestStalledReaderBlocksNoOtherCall(t *testing.T) {
	inWorld(t, Config{}, func(w *world) {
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

// recordsJob runs a job whose outputs each have a schema and one record batch.
func (w *world) recordsJob(f *fakeWorker, schemas ...string) *pb.Job {
	w.Helper()
	job, err := w.client.Submit(w.ctx, spec(), "")
	must.OK(w, err)
	p := planOf(int64(len(schemas)))
	p.Stages[0].Output, p.ResultFormat = workpb.OutputKind_OUTPUT_KIND_ARROW, pb.Format_FORMAT_ARROW
	f.credit(uint32(len(schemas)) + 1)
	f.plan(p)
	for i, l := range f.grants(len(schemas)) {
		o := outcome(l, "x")
		o.Output.Kind = workpb.OutputKind_OUTPUT_KIND_ARROW
		o.Output.Data = output.Append(output.Append(output.Append(nil, append(appendField(nil, 3, schemas[i]), recordFrame(schemas[i], "")...)), recordFrame(fmt.Sprint("batch ", i), "12345678")))
		f.report(o)
	}
	return w.waitForState(job.GetId(), pb.JobState_JOB_STATE_DONE)
}

// ipc encodes a message of an IPC stream.
func ipc(header, body string) string {
	padded := header + strings.Repeat("\x00", (8-len(header)%8)%8)
	return "\xff\xff\xff\xff" + string(binary.LittleEndian.AppendUint32(nil, uint32(len(padded)))) + padded + body
}

const ipcEnd = "\xff\xff\xff\xff\x00\x00\x00\x00"

func TestRecordsAreSentAsOneIPCStream(t *testing.T) {
	inWorld(t, Config{}, func(w *world) {
		f := w.attach("w1", 1)
		job := w.recordsJob(f, "the schema", "the schema")
		w.wantFile(job.GetId(), ipc("the schema", "")+ipc("batch 0", "12345678")+ipc("batch 1", "12345678")+ipcEnd)

		id := w.recordsJob(f, "a int64", "b utf8").GetId()
		got, err := w.chunks(id, nil)
		if e := w.wantError("different columns", err, api.Conflict); !strings.Contains(e.Message, "first (a int64), then (b utf8)") {
			t.Errorf("got %q, want it to name the columns", e.Message)
		}
		_, err = w.chunks(id, got[len(got)-1].GetResumeToken())
		w.wantError("different columns in a resumed read", err, api.Conflict)
	})
}

// compressed returns an output of compressed frames.
func (w *world) compressed(frames ...[]byte) []byte {
	to := output.Writer{Compress: true}
	for _, frame := range append(frames, nil) {
		must.OK(w, to.Frame(frame))
	}
	return to.Buffered()
}

// Clients get the decompressed data of a compressed output. They get no data from a damaged frame.
func TestClientsGetVerifiedPlainData(t *testing.T) {
	s := storetest.NewDamaged(store.NewMemory())
	inWorld(t, Config{Store: s}, func(w *world) {
		f := w.attach("w1", 1)
		job, err := w.client.Submit(w.ctx, spec(), "")
		must.OK(w, err)
		p := planOf(1)
		p.Stages[0].Output, p.ResultFormat = workpb.OutputKind_OUTPUT_KIND_ARROW, pb.Format_FORMAT_ARROW
		f.credit(2)
		f.plan(p)
		body := strings.Repeat("12345678", 20_000)
		schema, batch := recordFrame("schema", ""), recordFrame("batch", body)
		data, o := w.compressed(schema, batch), outcome(f.grant(), "x")
		name := output.Name(o.GetRange(), o.GetFence())
		must.OK(w, s.Create(w.ctx, name, bytes.NewReader(data)))
		o.Output = &workpb.Output{Kind: workpb.OutputKind_OUTPUT_KIND_ARROW, Count: 1, Object: name, ObjectBytes: int64(len(data))}
		f.report(o)
		w.waitForState(job.GetId(), pb.JobState_JOB_STATE_DONE)

		lastPiece := int64(len(data) - output.HeaderBytes - 1)
		s.Flip(name, lastPiece, 1)
		if got := w.read(job.GetId()); got != ipc("schema", "")+ipc("batch", body)+ipcEnd {
			t.Errorf("got another result, of %d bytes", len(got))
		}
		s.Flip(name, lastPiece, storetest.Always)
		chunks, err := w.chunks(job.GetId(), nil)
		if got := joinChunks(chunks); err == nil || !strings.Contains(err.Error(), name) || !strings.HasPrefix(ipc("schema", ""), got) {
			t.Errorf("got %d bytes of a damaged output, %v", len(got), err)
		}
		w.wantFindings("a damaged output", name)
	})
}
