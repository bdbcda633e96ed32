// Command javanames checks that .proto files will generate usable Java code, without running Java's tools. It reads
// a FileDescriptorSet from its standard input, and fails if a file lacks the Java options or if two fields of a
// message would generate a getter with the same name.
//
// For example, a string field `record` generates getRecord and getRecordBytes, so a number `record_bytes` beside it
// doesn't compile. protoc resolves a few such clashes by putting the field numbers into the names of both fields'
// getters. These are reported too, because adding the second field would rename the getters of the first.
package main

import (
	"fmt"
	"io"
	"os"
	"path"
	"strings"
	"unicode"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/descriptorpb"
)

func main() {
	problems, err := checkDescriptorSet(os.Stdin)
	if err != nil {
		fmt.Fprintln(os.Stderr, "cannot read the descriptors:", err)
		os.Exit(2)
	}
	if len(problems) > 0 {
		fmt.Fprintln(os.Stderr, strings.Join(problems, "\n"))
		os.Exit(1)
	}
}

// checkDescriptorSet returns the problems of all files in an encoded FileDescriptorSet, except for Google's own files.
func checkDescriptorSet(r io.Reader) (problems []string, err error) {
	encoded, err := io.ReadAll(r)
	if err != nil {
		return nil, err
	}
	set := &descriptorpb.FileDescriptorSet{}
	if err := proto.Unmarshal(encoded, set); err != nil {
		return nil, err
	}
	files, err := protodesc.NewFiles(set)
	if err != nil {
		return nil, err
	}

	for file := range files.RangeFiles {
		if strings.HasPrefix(file.Path(), "google/") {
			continue
		}
		for _, problem := range append(findWrongOptions(file), findGetterClashes(file.Messages())...) {
			problems = append(problems, file.Path()+": "+problem)
		}
	}
	return problems, nil
}

// findWrongOptions compares a file's Java options with the convention. Without the suffix "Proto", the outer class
// of job.proto would clash with the message Job in another file.
func findWrongOptions(file protoreflect.FileDescriptor) (problems []string) {
	options := file.Options().(*descriptorpb.FileOptions)
	if !options.GetJavaMultipleFiles() {
		problems = append(problems, "set option java_multiple_files = true")
	}
	if want := camelCase(strings.TrimSuffix(path.Base(file.Path()), ".proto")) + "Proto"; options.GetJavaOuterClassname() != want {
		problems = append(problems, fmt.Sprintf("set option java_outer_classname = %q", want))
	}
	if want := "io." + string(file.Package()); options.GetJavaPackage() != want {
		problems = append(problems, fmt.Sprintf("set option java_package = %q", want))
	}
	return problems
}

// findGetterClashes checks the messages, including the nested ones.
func findGetterClashes(messages protoreflect.MessageDescriptors) (problems []string) {
	for i := range messages.Len() {
		message := messages.Get(i)
		ownerByGetter := map[string]string{"getDescriptor": "the message itself", "getDefaultInstance": "the message itself"}
		claim := func(owner protoreflect.Name, getter string) {
			if other, isTaken := ownerByGetter[getter]; isTaken {
				problems = append(problems, fmt.Sprintf("in %s, Java generates %s both for %s and for %s; rename the newer field",
					message.FullName(), getter, other, owner))
			}
			ownerByGetter[getter] = string(owner)
		}

		for j := range message.Fields().Len() {
			field := message.Fields().Get(j)
			for _, pattern := range getterPatterns(field) {
				claim(field.Name(), strings.Replace(pattern, "*", camelCase(string(field.Name())), 1))
			}
		}
		for j := range message.Oneofs().Len() {
			if oneof := message.Oneofs().Get(j); !oneof.IsSynthetic() {
				claim(oneof.Name(), "get"+camelCase(string(oneof.Name()))+"Case")
			}
		}
		problems = append(problems, findGetterClashes(message.Messages())...)
	}
	return problems
}

// getterPatterns returns the getters of a field in a message and its builder, with * in place of the field's name.
func getterPatterns(field protoreflect.FieldDescriptor) []string {
	patterns := []string{"get*"}
	addIf := func(applies bool, more ...string) {
		if applies {
			patterns = append(patterns, more...)
		}
	}
	isEnum := field.Enum() != nil
	isMessage := field.Message() != nil && !field.IsMap()

	addIf(field.Kind() == protoreflect.StringKind, "get*Bytes")
	addIf(isEnum, "get*Value")
	addIf(isMessage, "get*Builder", "get*OrBuilder", "get*FieldBuilder")
	addIf(field.IsList(), "get*Count", "get*List")
	addIf(field.IsList() && isEnum, "get*ValueList")
	addIf(field.IsList() && isMessage, "get*BuilderList", "get*OrBuilderList")
	addIf(field.IsMap(), "get*Count", "get*Map", "get*OrDefault", "get*OrThrow", "getMutable*")
	addIf(field.IsMap() && field.MapValue().Enum() != nil,
		"get*Value", "get*ValueMap", "get*ValueOrDefault", "get*ValueOrThrow", "getMutable*Value")
	return patterns
}

// camelCase converts a name as protoc does: it drops the underscores, and capitalizes each letter that follows no
// other letter.
func camelCase(name string) string {
	var b strings.Builder
	followsLetter := false
	for _, r := range name {
		if !followsLetter {
			r = unicode.ToUpper(r)
		}
		if r != '_' {
			b.WriteRune(r)
		}
		followsLetter = unicode.IsLetter(r)
	}
	return b.String()
}
