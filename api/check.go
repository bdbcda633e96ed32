package api

import pb "github.com/millrace/millrace/api/millracev1"

// Check returns all faults that are visible in the spec itself, without reading any input. A
// job without faults can be submitted. Paths name fields as in a job file.
func Check(spec *pb.JobSpec) Faults {
	c := &checker{}
	c.message("", spec.ProtoReflect())
	c.rules(spec)
	return c.faults
}

// RequireSink returns an *Error for a stream without a sink. Only millrace run can run such a stream,
// because it prints the results.
func RequireSink(spec *pb.JobSpec) error {
	to := spec.GetSink()
	hasSink := to.GetFiles() != nil || to.GetKafka() != nil || to.GetPostgres() != nil || to.GetWebhook() != nil
	if hasSink || spec.GetFollow() == nil {
		return nil
	}
	return Errorf(Invalid, "a stream on a cluster needs a sink: add sink.files (--output FOLDER), sink.kafka, sink.postgres or sink.webhook; or print its results with millrace run")
}
