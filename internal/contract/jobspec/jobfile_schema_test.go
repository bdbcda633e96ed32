package jobspec

import (
	"encoding/json"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/millrace/millrace/api/millracev1"
)

const jobProto = "../../../proto/millrace/v1/job.proto"

// protoDeclarationPattern matches a line of a formatted .proto file that declares a message, oneof, enum,
// field or enum value.
var protoDeclarationPattern = regexp.MustCompile(`^\s*(?:(message|enum|oneof) (\w+) \{|(?:[\w.<>, ]+ )?(\w+) = \d+(?:;| \[))`)

// protoComments reads the comments of a .proto file that buf has formatted.
func protoComments(t *testing.T, path string) string {
	t.Helper()
	data, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	var out, comment []string
	message := ""
	for line := range strings.Lines(string(data)) {
		line = strings.TrimSpace(line)
		if text, ok := strings.CutPrefix(line, "//"); ok {
			comment = append(comment, strings.TrimSpace(text))
			continue
		}
		if name := declaredFullName(line, &message); name != "" && len(comment) > 0 {
			out = append(out, name+"\t"+strings.Join(comment, " "))
		}
		comment = nil
	}
	return strings.Join(out, "\n") + "\n"
}

// declaredFullName returns the full name that a line of a .proto file declares. An enum value's full name doesn't
// include the enum's name.
func declaredFullName(line string, message *string) string {
	m := protoDeclarationPattern.FindStringSubmatch(line)
	switch {
	case m == nil, m[1] == "oneof":
		return ""
	case m[1] == "message":
		*message = "millrace.v1." + m[2]
		return *message
	case m[1] == "enum":
		*message = "millrace.v1"
		return "millrace.v1." + m[2]
	}
	return *message + "." + m[3]
}

func TestSchema_CommentsMatchProto(t *testing.T) {
	comments := protoComments(t, jobProto)
	checkGolden(t, "comments.txt", comments)
	if *update {
		embeddedProtoComments = comments // the embedded file is stale, and TestSchema_MatchesGolden needs the new one
	}
}

func TestSchema_EveryFieldHasComment(t *testing.T) {
	comments := parseProtoComments()
	var visit func(m protoreflect.MessageDescriptor)
	seen := map[protoreflect.FullName]bool{} // prevents endless recursion, as a stage can contain stages
	visit = func(m protoreflect.MessageDescriptor) {
		seen[m.FullName()] = true
		for i := range m.Fields().Len() {
			field := m.Fields().Get(i)
			if comments[string(field.FullName())] == "" {
				t.Errorf("%s has no comment", field.FullName())
			}
			if field.Message() != nil && !field.IsMap() && field.Message().ParentFile() == m.ParentFile() && !seen[field.Message().FullName()] {
				visit(field.Message())
			}
		}
	}
	visit((&pb.JobSpec{}).ProtoReflect().Descriptor())
}

func TestSchema_MatchesGolden(t *testing.T) {
	checkGolden(t, "testdata/schema.json", string(JSONSchema()))
}

func TestFieldBounds_NameExistingFields(t *testing.T) {
	file := (&pb.JobSpec{}).ProtoReflect().Descriptor().ParentFile()
	for name := range boundsByFieldName() {
		message := file.Messages().ByName(name.Parent().Name())
		if message == nil || message.Fields().ByName(name.Name()) == nil {
			t.Errorf("the bound %s names no field", name)
		}
	}
}

func TestSchema_PatternsMatchParsers(t *testing.T) {
	durations, sizes := regexp.MustCompile(durationPattern), regexp.MustCompile(byteSizePattern)
	for _, s := range []string{"5s", "1m30s", "2d", "1d12h", "1.5h", "0", "250ms", "5", "x", "d", "1 s", ""} {
		if _, err := ParseDuration(s); (err == nil) != durations.MatchString(s) {
			t.Errorf("duration %q: the parser returns %v, but the pattern's match is %v", s, err, durations.MatchString(s))
		}
	}
	for _, s := range []string{"1", "64MiB", "1.5GB", "2 kB", "7B", "0.5", "1.5B", "2.0", "0.5kB", "1e3", "MiB", "0x10", "x", "", "1G", "4Gi", "2gb", "1iB"} {
		if _, err := ParseBytes(s); (err == nil) != sizes.MatchString(s) {
			t.Errorf("size %q: the parser returns %v, but the pattern's match is %v", s, err, sizes.MatchString(s))
		}
	}
}

func TestUnits_ParseDurationsAndSizes(t *testing.T) {
	for s, want := range map[string]time.Duration{
		"5s": 5 * time.Second, "1d": 24 * time.Hour, "1.5d": 36 * time.Hour, "2d1m": 48*time.Hour + time.Minute,
	} {
		got, err := ParseDuration(s)
		if err != nil || got != want {
			t.Errorf("%q is %v (%v), want %v", s, got, err, want)
		}
		if again, err := ParseDuration(FormatDuration(got)); err != nil || again != got {
			t.Errorf("%v is formatted as %q, which doesn't parse back", got, FormatDuration(got))
		}
	}
	for s, want := range map[string]int64{
		"0": 0, "1KiB": 1024, "1kB": 1000, "1G": 1 << 30, "4Gi": 4 << 30, "2mb": 2e6, "1.5MiB": 3 << 19, "9223372036854775807": 1<<63 - 1,
	} {
		if got, err := ParseBytes(s); err != nil || got != want {
			t.Errorf("%q is %d (%v), want %d", s, got, err, want)
		}
	}
	for _, s := range []string{"999999999999999999d", "1d-5h", "9999999TiB", "infB", "1e400", "0.5", "1.5B"} {
		_, errDuration := ParseDuration(s)
		_, errBytes := ParseBytes(s)
		if errDuration == nil || errBytes == nil {
			t.Errorf("%q: got %v and %v, want two errors", s, errDuration, errBytes)
		}
	}
}

func TestSchema_IsValidJSON(t *testing.T) {
	if !json.Valid(JSONSchema()) {
		t.Error("the schema is not valid JSON")
	}
}

// meetsRequiredFieldRules reports whether an object with the given fields meets a JSON schema's rules about required
// fields.
func meetsRequiredFieldRules(rules jsonObject, fields []string) bool {
	required, _ := rules["required"].([]string)
	if slices.ContainsFunc(required, func(name string) bool { return !slices.Contains(fields, name) }) {
		return false
	}
	count := func(keyword string) (n int) {
		for _, alternative := range rules[keyword].([]jsonObject) {
			if meetsRequiredFieldRules(alternative, fields) {
				n++
			}
		}
		return n
	}
	return (rules["oneOf"] == nil || count("oneOf") == 1) && (rules["anyOf"] == nil || count("anyOf") > 0)
}

func TestSchema_AcceptsEveryProcessorAndSource(t *testing.T) {
	stage, source := jsonObject{}, jsonObject{}
	addRequiredFieldRules(stage, "Stage")
	addRequiredFieldRules(source, "Source")
	processors := (&pb.Stage{}).ProtoReflect().Descriptor().Oneofs().ByName("processor").Fields()
	for i := range processors.Len() {
		if name := string(processors.Get(i).Name()); !meetsRequiredFieldRules(stage, []string{name}) {
			t.Errorf("the schema rejects a stage with %s", name)
		}
	}
	for fields, want := range map[string]bool{"files": true, "kafka": true, "files kafka": true, "range": true, "": false, "stdin kafka": false} {
		if got := meetsRequiredFieldRules(source, strings.Fields(fields)); got != want {
			t.Errorf("a source with %q: got valid = %t, want %t", fields, got, want)
		}
	}
}
