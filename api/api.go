// Package api is Millrace's Go client and job-file parser, and defines the error codes. It doesn't run jobs itself,
// but calls a coordinator through the gRPC services in api/millracev1.
//
// This package is part of the public API. A program that submits jobs needs only this package and the messages in
// api/millracev1:
//
//	client, err := api.Dial("localhost:7400")
//	spec.Sink = &pb.Sink{Format: pb.Format_FORMAT_CSV} // without this, a query's result is Arrow
//	job, err := client.Submit(ctx, spec, "nightly-2026-01-31")
//	for job, err := range client.Watch(ctx, job.Id) {
//		…
//	}
//	result, err := client.Result(ctx, job.Id)
//	_, err = io.Copy(os.Stdout, result)
//
// To serve a request, call a function that the workers offer, without a job:
//
//	results, err := api.Call[string, []float32](ctx, client, "embed", texts)
//
// For a cluster with TLS, give [Dial] the option [WithLogin], [WithPKI] or [WithTLS].
package api
