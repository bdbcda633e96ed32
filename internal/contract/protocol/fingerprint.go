package protocol

import (
	"regexp"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
)

// variablePartsPattern matches the parts that differ between messages about the same failure: quoted
// text, paths and numbers. An apostrophe inside a word is not a quote, and a single digit at
// the end of a name is not a number. It also matches an exit status, so that FailureFingerprint can
// keep it.
var variablePartsPattern = regexp.MustCompile(`(?s)\bstatus [0-9]+|(?:\bb|\B)'.*?'\B|"(?:[^"\\]|\\.)*"|` + "`[^`]*`|‘[^’]*’" +
	`|(?:/[^/\s:,;)]+)+/?|\b(?:0x)?[0-9a-fA-F]*[0-9][0-9a-fA-F]*|[0-9]{2,}`)

const maxFingerprintBytes = 200

// FailureFingerprint returns a readable key that groups similar failures. It is the first line of the message, without
// the parts that vary from record to record. For example, "line 12: bad value 'x'" becomes "line …: bad value …".
func FailureFingerprint(f *pb.Failure) string {
	text := variablePartsPattern.ReplaceAllStringFunc(MessageWithoutInput(f), func(part string) string {
		if strings.HasPrefix(part, "status ") {
			return part
		}
		return "…"
	})
	text, _, _ = strings.Cut(text, "\n")
	return Truncate(text, maxFingerprintBytes)
}

// SetFailureInput records which input caused a failure. It also appends the input's name to the first line of the
// failure's message.
func SetFailureInput(f *pb.Failure, input string) {
	line, _, _ := strings.Cut(f.Message, "\n") // use only the first line, as an excerpt of the query may follow
	f.Input = input
	f.Message = line + inputSuffix(f) + f.Message[len(line):]
}

// MessageWithoutInput returns a failure's message as it was before SetFailureInput.
func MessageWithoutInput(f *pb.Failure) string {
	return strings.Replace(f.GetMessage(), inputSuffix(f), "", 1)
}

func inputSuffix(f *pb.Failure) string { return " (input: " + f.GetInput() + ")" }
