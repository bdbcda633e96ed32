package web

import (
	"strings"

	"google.golang.org/protobuf/reflect/protoreflect"
)

// allowedFields lists, by message, all that a SharedSite may show. A new field of the API is absent until it is
// added here.
//
// A field may be added only if it never comes from a job's definition, data or errors. Some fields look harmless,
// but do: Job.title, StageStats.name and StepStats.name quote commands, Job.key often names a customer or an
// order, the keys of Counters.custom are a program's, and a stream's watermark and event times are values of its
// records.
var allowedFields = map[protoreflect.Name]string{
	"InspectResponse": "overview jobs job_lists worker_lists workers",
	"Timestamp":       "seconds nanos",
	"Duration":        "seconds nanos",

	"Overview":      "now workers wanted_workers slots busy_slots running_jobs waiting_jobs streams_behind longest_lag history pools",
	"ClusterSample": "time slots busy_slots workers wanted_workers",
	"Pool":          "name min max pending attached wanted",
	"WorkerList":    "workers matching state_counts",
	"Worker":        "name state slots running memory_bytes done failed gpus used_cores used_memory_bytes died excluded_jobs",
	"WorkerDetail":  "worker batches failures excluded_from",
	"WorkerBatch":   "job batch",
	"RunningBatch":  "batch attempt waiting age records",
	"WorkerFailure": "time job class",

	"WorkerStateCount": "state count",

	"ListJobsResponse": "jobs matching",
	"Job":              "id name user state paused uploading follows failure_class stats submitted ended",
	"JobStats": "batches_done batches_running positions_done positions_total counters retries spans_failover " +
		"elapsed remaining items reasons stream batch_records delay_time waiting",
	"Counters":     "records_in bytes_in records_out bytes_out records_skipped",
	"Items":        "unit done total per_second",
	"SlowReason":   "kind",
	"StreamStatus": "lag target late_records wanted_slots executors limit visible",

	"JobDetail":   "job strip stages stage_count timeline",
	"StripCell":   "done running bad worker age",
	"StageStats":  "index reads done batches running counters slot_time",
	"Timeline":    "start width samples rows",
	"JobSample":   "batches batch_records batch_seconds records_per_second delay_seconds delay_count busy_slots wanted_slots lag_seconds",
	"TimelineRow": "worker spans",
	"Span":        "from to stage outcome attempts retry",
}

// copyAllowedFields copies the allowed fields of a message into an empty message of the same type. A message without an
// entry in allowedFields stays empty.
func copyAllowedFields(to, from protoreflect.Message) {
	for name := range strings.FieldsSeq(allowedFields[from.Descriptor().Name()]) {
		field := from.Descriptor().Fields().ByName(protoreflect.Name(name))
		switch {
		case !from.Has(field):
		case field.Message() == nil:
			to.Set(field, from.Get(field))
		case field.IsList():
			list := from.Get(field).List()
			copies := to.Mutable(field).List()
			for i := range list.Len() {
				copyAllowedFields(copies.AppendMutable().Message(), list.Get(i).Message())
			}
		default:
			copyAllowedFields(to.Mutable(field).Message(), from.Get(field).Message())
		}
	}
}
