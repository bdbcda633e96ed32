// Package api is Millrace's Go client and its job-file parser. It decides which jobs are
// valid, how validation errors read, and what each error code means, for both clients and
// coordinators. It doesn't run jobs: it calls the services of api/millracev1.
//
// A program that submits jobs needs only this package:
//
//	client, err := api.Dial("localhost:7400")
//	job, err := client.Submit(ctx, spec, "nightly-2026-01-31")
//	for job, err := range client.Watch(ctx, job.Id) {
//		…
//	}
//	result, err := client.Result(ctx, job.Id)
//	_, err = io.Copy(os.Stdout, result)
package api
