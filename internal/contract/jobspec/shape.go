package jobspec

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
)

// A service typically submits many jobs that call the same function, each with a few records of its own. Planning such a
// job costs about as much as running it, and always gives the same plan, so the coordinator reuses that plan for all jobs
// of the same shape.
//
// This is correct only if nothing in the plan is derived from the records' text. Instead of listing the characters that
// might matter, ShapeTemplate replaces the text. The planner plans the template in place of the job's spec, and the shape
// is a hash of the same template, so two jobs of one shape present the planner with the same input.

// Shape identifies the submissions that get the same plan from the same workers. It is empty for a job that must be
// planned by itself.
type Shape string

// ComputeShape returns the shape of a valid submission by a member of the given groups.
func ComputeShape(r *pb.SubmitJobRequest, groups []string) Shape {
	if len(r.GetUploads()) > 0 || r.GetPlanOnly() {
		return ""
	}
	template := ShapeTemplate(r.GetSpec())
	if template == nil {
		return ""
	}

	encoded, err := proto.MarshalOptions{Deterministic: true}.MarshalAppend(fmt.Appendf(nil, "%q", groups), template)
	if err != nil {
		return ""
	}
	sum := sha256.Sum256(encoded)
	return Shape(sum[:])
}

// ShapeTemplate returns a copy of a valid spec without the job's name, and with a placeholder for each inline record. It
// returns nil if the planner needs more than this copy, such as the records' text or the state of an output.
func ShapeTemplate(spec *pb.JobSpec) *pb.JobSpec {
	isSelfContained := len(spec.GetTables()) == 0 && !HasBookmark(spec) && ResultGoesToClient(spec.GetSink())
	if len(spec.GetSource().GetRecords()) == 0 || len(spec.GetStages()) != 1 || !isSelfContained {
		return nil
	}
	placeholder, ok := placeholderRecord(spec.GetSource(), spec.GetStages()[0])
	if !ok {
		return nil
	}

	template := proto.CloneOf(spec)
	template.Name = ""
	for i := range template.Source.Records {
		template.Source.Records[i] = placeholder
	}
	return template
}

// placeholderRecord returns a record that has the same format as a source's inline records. It returns false if the plan
// of the stage that reads them depends on more than their format and their number.
func placeholderRecord(source *pb.Source, stage *pb.Stage) (record string, ok bool) {
	// The planner imports an ordinary Python file to see whether its function is async, and the answer may depend on
	// the libraries that are installed at that moment.
	isGo := stage.GetFunction() != ""
	if !isGo && !HasGeneratedModule(stage.GetPython()) {
		return "", false
	}

	// Any other option of the source may make the planner infer columns from the text.
	plain := &pb.Source{Records: source.Records, Format: source.Format, Folder: source.Folder, MaxRecordBytes: source.MaxRecordBytes}
	if proto.Size(plain) != proto.Size(source) {
		return "", false
	}

	declared := source.GetFormat()
	if declared == pb.Format_FORMAT_LINES {
		return "", true
	}
	switch detected := DetectInlineFormat(source.GetRecords()); {
	case declared != pb.Format_FORMAT_UNSPECIFIED && declared != detected:
		return "", false
	case detected == pb.Format_FORMAT_JSON:
		return "{}", isGo // a Go function decodes each object itself, whereas Python gets columns with inferred types
	}
	return "", true
}

// DetectInlineFormat returns JSON if every inline record is a JSON object, and otherwise "lines". It ignores blank
// records, as the JSON reader does. It never guesses CSV, because that guess would take the first record for a header.
func DetectInlineFormat(records []string) pb.Format {
	format := pb.Format_FORMAT_LINES
	for _, record := range records {
		switch text := strings.Trim(record, " \t\r\n"); {
		case text == "":
		case text[0] == '{' && json.Valid([]byte(text)):
			format = pb.Format_FORMAT_JSON
		default:
			return pb.Format_FORMAT_LINES
		}
	}
	return format
}
