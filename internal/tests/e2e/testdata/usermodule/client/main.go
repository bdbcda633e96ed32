// Command client is a user's own client. It runs the function lengths over a file, and prints the result.
//
//	client HOST:PORT KEY-FOLDER FILE
package main

import (
	"context"
	"io"
	"log"
	"os"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
)

func main() {
	ctx := context.Background()
	client, err := api.Dial(os.Args[1], api.WithPKI(os.Args[2], "client"))
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	job, err := client.Submit(ctx, &pb.JobSpec{
		Source: &pb.Source{Files: os.Args[3:]},
		Stages: []*pb.Stage{{Processor: &pb.Stage_Function{Function: "lengths"}}},
		Sink:   &pb.Sink{Format: pb.Format_FORMAT_CSV},
	}, "")
	if err != nil {
		log.Fatal(err)
	}
	result, err := client.Result(ctx, job.GetId())
	if err != nil {
		log.Fatal(err)
	}
	defer result.Close()
	if _, err := io.Copy(os.Stdout, result); err != nil {
		log.Fatal(err)
	}
}
