package jobspec

import pb "github.com/millrace/millrace/api/millracev1"

// Check returns all validation errors that are visible in the spec itself, without reading any input. It first checks
// each field on its own, and then the rules that involve several fields. Paths name fields as in a job file.
func Check(spec *pb.JobSpec) Faults {
	c := &specChecker{fieldContext: newFieldContext(spec)}
	c.checkMessage("", spec.ProtoReflect())
	c.checkCrossFieldRules(spec)
	return c.faults
}
