package server

import (
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/cluster/identity"
	"github.com/millrace/millrace/internal/contract/protocol"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/must"
)

func TestCall_ChecksCertificatesAndBans(t *testing.T) {
	s, dir := startWithTLS(t, func(*Config) {})
	ctx := testContext(t)
	conns := dialAs(t, s, dir, map[string]identity.Role{
		"anna": identity.Client, "ben": identity.Client, "olga": identity.Operator, "w1": identity.Worker, "w2": identity.Worker,
	})
	session := must.Get(workpb.NewWorkerServiceClient(conns["w1"]).Session(ctx))
	must.OK(t, session.Send(&workpb.SessionRequest{Attach: &workpb.Attach{
		Worker: "w1", Session: 1, Slots: 1, ProtocolVersion: protocol.Version, Processors: []string{"function:f"},
	}}))
	must.Get(session.Recv())

	serveAs := func(name string) (workpb.FunctionService_ServeClient, error) {
		stream, err := workpb.NewFunctionServiceClient(conns[name]).Serve(ctx)
		if err == nil {
			offer := &workpb.FunctionOffer{Worker: "w1", Function: "f", MaxItems: 1, OnlyFor: []string{"anna"}}
			_ = stream.Send(&workpb.ServeRequest{Offer: offer, Credit: 2}) // Recv returns the error
		}
		return stream, err
	}
	callAs := func(name string) error {
		_, err := pb.NewJobServiceClient(conns[name]).Call(ctx, &pb.CallRequest{Function: "f", User: "anna", Items: [][]byte{{1}}})
		return err
	}
	wantCode := func(what string, err error, want codes.Code) {
		t.Helper()
		if status.Code(err) != want {
			t.Errorf("%s: got %v, want %v", what, err, want)
		}
	}
	ban := func(name string) {
		must.Get(pb.NewFleetServiceClient(conns["olga"]).Ban(ctx, &pb.BanRequest{Name: name}))
	}

	wantCode("a client serves", recvError(serveAs("anna")), codes.PermissionDenied)
	wantCode("another worker serves as w1", recvError(serveAs("w2")), codes.PermissionDenied)
	stream := must.Get(serveAs("w1"))
	wantCode("a worker calls", callAs("w2"), codes.PermissionDenied)
	wantCode("ben calls as anna", callAs("ben"), codes.NotFound)

	ended := make(chan error, 1)
	go func() { ended <- callAs("anna") }()
	item := must.Get(stream.Recv()).GetBundles()[0].GetItems()[0]
	ban("anna")
	if err := <-ended; err == nil || api.CodeOf(err) == api.Timeout {
		t.Errorf("a banned user's call got %v", err)
	}
	if cancelled := must.Get(stream.Recv()).GetCancelled(); len(cancelled) != 1 || cancelled[0] != item.GetId() {
		t.Errorf("the items %v were cancelled, want the banned user's item %d", cancelled, item.GetId())
	}

	ban("w1")
	wantCode("a banned worker's stream", recvError(stream, nil), codes.Unavailable)
}
