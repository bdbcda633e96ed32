package coordinator

import (
	"bytes"
	"context"
	"errors"

	"google.golang.org/grpc"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/flight"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/internal/rpc"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// maxData is the most result data in one message, in bytes.
const maxData = 1 << 20

// messages writes a result to a ReadResult stream. Bytes pass unchanged, and records become one
// Arrow IPC stream for each output.
type messages struct {
	stream  grpc.ServerStreamingServer[pb.ReadResultResponse]
	records bool
	begins  bool // the next message begins an output
	waiting []byte
}

func (m *messages) begin(h *pb.ResultHeader, kind workpb.OutputKind) error {
	m.records, m.begins = kind == workpb.OutputKind_OUTPUT_KIND_ARROW, true
	return m.stream.Send(&pb.ReadResultResponse{Header: h})
}

func (m *messages) take(frame []byte) error {
	switch {
	case frame == nil:
		return m.end()
	case !m.records:
		return m.write(frame)
	}
	head, body, err := flight.IPC(frame)
	if err != nil {
		return rpc.Errorf(api.Internal, "%v", err)
	}
	if err := m.write(head); err != nil {
		return err
	}
	return m.write(body)
}

func (m *messages) end() error {
	if m.records {
		if err := m.write(flight.EndOfStream); err != nil {
			return err
		}
	}
	if len(m.waiting) > 0 || m.begins {
		if err := m.send(m.waiting); err != nil {
			return err
		}
	}
	m.waiting, m.begins = m.waiting[:0], true
	return nil
}

func (m *messages) write(b []byte) error {
	if len(m.waiting) > 0 && len(m.waiting)+len(b) > maxData {
		if err := m.send(m.waiting); err != nil {
			return err
		}
		m.waiting = m.waiting[:0]
	}
	for ; len(b) > maxData; b = b[maxData:] {
		if err := m.send(b[:maxData]); err != nil {
			return err
		}
	}
	m.waiting = append(m.waiting, b...)
	return nil
}

func (m *messages) send(b []byte) error {
	begins := m.begins
	m.begins = false
	return m.stream.Send(&pb.ReadResultResponse{Data: b, BeginsOutput: begins})
}

// flightService serves results by Arrow Flight.
type flightService struct{ c *Coordinator }

// Info returns the schema and size of a job's result.
func (s *flightService) Info(ctx context.Context, name string) (flight.Info, error) {
	l, id, err := s.c.jobOf(ctx, name, toTake)
	if err != nil {
		return flight.Info{}, err
	}
	first := &records{name: name, pass: func([]byte) error { return errEnough }}
	if err := l.readRecords(ctx, id, first); first.schema == nil {
		return flight.Info{}, err
	}
	view, err := ask(ctx, l, func() (*pb.Job, error) { return l.view(id) })
	return flight.Info{Schema: first.schema, Ticket: name, Records: view.GetStats().GetCounters().GetRecordsOut(), Bytes: view.GetResultBytes()}, err
}

// errEnough stops a read after the schema.
var errEnough = errors.New("enough was read")

// Get streams the records of a job's result.
func (s *flightService) Get(ctx context.Context, name string, pass func([]byte) error) error {
	l, id, err := s.c.jobOf(ctx, name, toTake)
	if err != nil {
		return err
	}
	return l.readRecords(ctx, id, &records{name: name, pass: func(frame []byte) error { return pass(bytes.Clone(frame)) }})
}

func (l *leader) readRecords(ctx context.Context, id plan.JobID, to *records) error {
	err := l.read(ctx, id, &pb.ReadResultRequest{}, to)
	if err == nil && to.schema == nil {
		err = rpc.Errorf(api.Conflict, "the result of job %s is empty, and its columns are not known", to.name)
	}
	return err
}

// records writes a result as one Arrow stream. Every output starts with the schema, but it is sent
// only once.
type records struct {
	name   string
	pass   func(frame []byte) error
	schema []byte
	inside bool // an output has begun
}

func (r *records) begin(h *pb.ResultHeader, kind workpb.OutputKind) error {
	if kind != workpb.OutputKind_OUTPUT_KIND_ARROW {
		return rpc.Errorf(api.Invalid, "the result of job %s is text (%s), not a table: read it with millrace result %s", r.name, shown(h.GetFormat()), r.name)
	}
	return nil
}

func (r *records) take(frame []byte) error {
	schema := !r.inside
	r.inside = frame != nil
	switch {
	case frame == nil:
		return nil
	case schema && r.schema != nil && !bytes.Equal(frame, r.schema):
		return rpc.Errorf(api.Conflict, "the parts of the result of job %s have different columns, which Arrow Flight does not allow: read it with millrace result %s", r.name, r.name)
	case schema && r.schema != nil:
		return nil
	case schema:
		r.schema = bytes.Clone(frame)
	}
	return r.pass(frame)
}
