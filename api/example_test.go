package api_test

import (
	"context"
	"fmt"
	"io"
	"log"
	"os"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
)

// Submit a job, and read its result.
func Example() {
	ctx := context.Background()
	client, stop := startCluster() // a real program calls api.Dial("coordinator.example:7400")
	defer stop()

	spec := &pb.JobSpec{
		Source: &pb.Source{Records: []string{"mill", "race"}},
		Stages: []*pb.Stage{{Processor: &pb.Stage_Command{Command: "tr a-z A-Z"}}},
	}
	job, err := client.Submit(ctx, spec, "")
	if err != nil {
		log.Fatal(err)
	}
	result, err := client.Result(ctx, job.GetId()) // Result waits for the job
	if err != nil {
		log.Fatal(err)
	}
	defer result.Close()
	if _, err := io.Copy(os.Stdout, result); err != nil {
		log.Fatal(err)
	}
	// Output:
	// MILL
	// RACE
}

// Run a small job, and get its result in one call.
func ExampleClient_Run() {
	ctx := context.Background()
	client, stop := startCluster() // a real program calls api.Dial("coordinator.example:7400")
	defer stop()

	spec := &pb.JobSpec{
		Source: &pb.Source{Records: []string{"mill"}},
		Stages: []*pb.Stage{{Processor: &pb.Stage_Command{Command: "tr a-z A-Z"}}},
	}
	result, err := client.Run(ctx, spec, "")
	if err != nil {
		log.Fatal(err)
	}
	fmt.Printf("%s", result)
	// Output: MILL
}

// Submit records that are in memory. They can be as large as the coordinator's limit for uploads.
func ExampleClient_SubmitData() {
	ctx := context.Background()
	client, stop := startCluster() // a real program calls api.Dial("coordinator.example:7400")
	defer stop()

	orders := []byte(`{"shop":"Linz","cents":11}
{"shop":"Graz","cents":22}
`)
	spec := &pb.JobSpec{Stages: []*pb.Stage{{Processor: &pb.Stage_Command{Command: "grep Graz"}}}}
	job, err := client.SubmitData(ctx, spec, "", api.FromBytes("orders.jsonl", orders))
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
	// Output: {"shop":"Graz","cents":22}
}

// Submit a job file, and follow the job until it ends.
func ExampleClient_Watch() {
	ctx := context.Background()
	client, stop := startCluster() // a real program calls api.Dial("coordinator.example:7400")
	defer stop()

	spec, err := api.ParseJob([]byte(`
source: {records: [a, b, c, d, e, f]}
batch: {records: 2}
stages: [{command: cat}]
`), "job.yaml")
	if err != nil {
		log.Fatal(err)
	}
	job, err := client.Submit(ctx, spec, "")
	if err != nil {
		log.Fatal(err)
	}
	for job, err := range client.Watch(ctx, job.GetId()) {
		if err != nil {
			log.Fatal(err)
		}
		// Print only the final state. The earlier states show the job's progress.
		if api.Ended(job.GetState()) {
			fmt.Println(job.GetState(), "after", job.GetStats().GetBatchesDone(), "batches")
		}
	}
	// Output: JOB_STATE_DONE after 3 batches
}

// Submitting the same key again returns the first job, so a script can safely be repeated.
func ExampleClient_Submit() {
	ctx := context.Background()
	client, stop := startCluster() // a real program calls api.Dial("coordinator.example:7400")
	defer stop()

	spec := &pb.JobSpec{
		Source: &pb.Source{Records: []string{"mill"}},
		Stages: []*pb.Stage{{Processor: &pb.Stage_Command{Command: "cat"}}},
	}
	first, err := client.Submit(ctx, spec, "nightly-2026-01-31")
	if err != nil {
		log.Fatal(err)
	}
	second, err := client.Submit(ctx, spec, "nightly-2026-01-31")
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(first.GetId() == second.GetId())
	// Output: true
}

// Connect with a certificate from a key folder created by the command "millrace admin certs".
func ExampleWithPKI() {
	addr, keyFolder, stop := startCoordinatorWithTLS()
	defer stop()

	client, err := api.Dial(addr, api.WithPKI(keyFolder, "client"))
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()

	job, err := client.Submit(context.Background(), &pb.JobSpec{
		Source: &pb.Source{Records: []string{"mill"}},
		Stages: []*pb.Stage{{Processor: &pb.Stage_Command{Command: "cat"}}},
	}, "")
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("the job belongs to", job.GetUser()) // the user is the name in the certificate
	// Output: the job belongs to client
}

// Connect with three PEM files. The certificate's roles decide which calls are allowed.
func ExampleWithTLS() {
	addr, keyFolder, stop := startCoordinatorWithTLS()
	defer stop()

	client, err := api.Dial(addr, api.WithTLS(api.TLSFiles{
		Cert: keyFolder + "/client.crt",
		Key:  keyFolder + "/client.key",
		CA:   keyFolder + "/ca.crt",
	}))
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()

	_, err = client.Ban(context.Background(), "mallory") // only an operator may ban
	fmt.Println(api.CodeOf(err))
	// Output: FORBIDDEN
}
