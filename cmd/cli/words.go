package cli

import (
	"cmp"
	"reflect"
	"regexp"
	"strings"
	"sync"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
)

// Faults of a job, and failures of its batches, name its fields, by their whole
// paths: only a client knows what its user has typed. Here that is flags.

// jobField is a flag and the field of a job that it sets, with [] for each entry
// of a list.
type jobField struct{ flag, field string }

// jobFields are all flags that set a field. Nothing says which but the flags
// themselves: each is tried on a job.
var jobFields = sync.OnceValue(func() []jobField {
	f := addJobFlags(&cobra.Command{})
	f.sharing()
	fields := []jobField{{"output-format", "sink.format"}} // it says more, and so sets it elsewhere
	f.cmd.Flags().VisitAll(func(flag *pflag.Flag) {
		before := &pb.JobSpec{Stages: []*pb.Stage{{Processor: &pb.Stage_Command{Command: "before"}}}}
		after := proto.Clone(before).(*pb.JobSpec)
		f.try[flag.Name](after)
		fields = append(fields, jobField{flag.Name, changedField("", before.ProtoReflect(), after.ProtoReflect())})
	})
	return fields
})

// changedField returns the path of the first innermost field that has changed; "" if no
// field has changed.
func changedField(path string, before, after protoreflect.Message) string {
	fields := after.Descriptor().Fields()
	for i := range fields.Len() {
		field := fields.Get(i)
		was, is := before.Get(field), after.Get(field)
		if !after.Has(field) || before.Has(field) && was.Equal(is) {
			continue
		}
		path := strings.TrimPrefix(path+"."+string(field.Name()), ".")
		switch {
		case field.IsMap(), field.Message() == nil, field.Message().Name() == "Duration":
			return path
		case field.IsList():
			return changedField(path+"[]", was.List().Get(0).Message(), is.List().Get(0).Message())
		}
		return cmp.Or(changedField(path, was.Message(), is.Message()), path)
	}
	return ""
}

// anything is a value that is not the zero one, of the types that flags have.
func anything[T any]() (v T) {
	switch to := reflect.ValueOf(&v).Elem(); {
	case to.Kind() == reflect.String:
		to.SetString("x")
	case to.Kind() == reflect.Bool:
		to.SetBool(true)
	case to.Kind() == reflect.Slice:
		to.Set(reflect.MakeSlice(to.Type(), 1, 1))
	case to.Kind() == reflect.Map:
		to.Set(reflect.MakeMap(to.Type()))
		to.SetMapIndex(reflect.ValueOf("x"), reflect.ValueOf("x"))
	case to.CanInt():
		to.SetInt(1)
	case to.CanUint():
		to.SetUint(1)
	case to.CanFloat():
		to.SetFloat(1)
	}
	return v
}

var (
	// fieldPath is a field within another, where a text names it.
	fieldPath = regexp.MustCompile(`\b[a-z_]+(\[\d*\])?(\.[a-z_]+(\[\d*\])?)+`)
	// jobsField is one in what a worker says, where much else looks like one.
	jobsField = regexp.MustCompile(`\bthe job's ` + fieldPath.String())
	// entry is the place of one in a list.
	entry = regexp.MustCompile(`\[\d*\]`)
)

// inFlags are faults in the words of the command line: a field is called by the
// flags that were given for it or for parts of it. Where there is no job file,
// one that was not given is called by its flag, too.
func (f *jobFlags) inFlags(faults api.Faults) api.Faults {
	told := make(api.Faults, len(faults))
	for i, fault := range faults {
		fault.Path = f.call(fault.Path)
		fault.Problem = fieldPath.ReplaceAllStringFunc(fault.Problem, f.call)
		fault.Meant = fieldPath.ReplaceAllStringFunc(fault.Meant, f.call)
		told[i] = fault
	}
	return told
}

// call is what this command line calls a field.
func (f *jobFlags) call(path string) string {
	if strings.HasPrefix(path, "source.files[") {
		return "a path"
	}
	var given, exact []string
	otherwise, field := path, entry.ReplaceAllString(path, "")
	for _, known := range jobFields() {
		of := strings.ReplaceAll(known.field, "[]", "")
		key, itself := below(field, of)
		_, part := below(of, field)
		flag := "--" + known.flag + strings.ReplaceAll(key, ".", " ")
		switch {
		case field == of && f.anyChanged(known.flag):
			exact = append(exact, flag)
		case (itself || part) && f.anyChanged(known.flag):
			given = append(given, flag)
		case itself && !f.filed:
			otherwise = flag
		}
	}
	if len(exact) > 0 {
		given = exact
	}
	if len(given) > 0 {
		return strings.Join(given, " and ")
	}
	return otherwise
}

// below says whether a path is that of a field, or of one in it, and what follows
// the field's own.
func below(path, field string) (string, bool) {
	rest, ok := strings.CutPrefix(path, field)
	if !ok || rest != "" && rest[0] != '.' {
		return "", false
	}
	return rest, true
}

// withFlags is what a worker says of a job, which may have come by flags or by a
// file: it calls a field "the job's source.format", and gets the flag beside it.
func withFlags(text string) string {
	return jobsField.ReplaceAllStringFunc(text, func(said string) string {
		path := strings.TrimPrefix(said, "the job's ")
		for _, known := range jobFields() {
			if known.field == path {
				return "--" + known.flag + " (" + path + ")"
			}
		}
		return said
	})
}
