package main

import (
	"context"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// runFakeWorker imitates a worker on a plain gRPC stream: it immediately reports each batch that it receives as
// done. It runs until the stream breaks.
func runFakeWorker(address string) error {
	conn, err := grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		return err
	}
	defer conn.Close()

	session, err := workpb.NewWorkerServiceClient(conn).Session(context.Background())
	if err != nil {
		return err
	}

	for {
		response, err := session.Recv()
		if err != nil {
			return err
		}
		leases := response.GetGrants()
		request := &workpb.SessionRequest{Credit: &workpb.Credit{Leases: uint32(len(leases)), MaxPrefetchDuration: durationpb.New(1e6)}}
		for _, l := range leases {
			request.Outcomes = append(request.Outcomes, &workpb.Outcome{
				Fence: l.GetFence(), Kind: l.GetKind(), Range: l.GetRange(), Class: pb.OutcomeClass_OUTCOME_CLASS_DONE,
				Counters: &pb.Counters{RecordsIn: 1, BytesIn: 8}, Elapsed: durationpb.New(1e3),
			})
		}
		if err := session.Send(request); err != nil {
			return err
		}
	}
}
