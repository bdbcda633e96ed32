package protocol

import (
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
)

// failureGroups holds messages of DuckDB, Python and other programs. The messages in a group describe the same
// failure for different records. Different groups are different failures.
var failureGroups = [][]string{
	{
		"Conversion Error: Could not convert string 'lots' to INT32 when casting from source column v (input: /data/a.csv)\n\nLINE 1: SELECT",
		"Conversion Error: Could not convert string 'it's O'Neil's' to INT32 when casting from source column v (input: /data/b.csv)\n\nLINE 1: SELECT",
		"Conversion Error: Could not convert string 'two\nlines' to INT32 when casting from source column v (input: /data/b.csv)",
	},
	{"Conversion Error: Could not convert string 'lots' to INT32 when casting from source column w (input: /data/a.csv)"},
	{
		`Error when converting column "v". Could not convert string "lots" to 'BIGINT'`,
		`Error when converting column "v". Could not convert string "" to 'BIGINT'`,
	},
	{
		"Out of Range Error: Overflow in addition of INT32 (2000000000 + 2000000000)!",
		"Out of Range Error: Overflow in addition of INT32 (2147483647 + 1)!",
	},
	{
		"Invalid Input Error: Could not parse string \"one\" according to format specifier \"%Y\" (input: /a)\none\n^\nError: Expected a number",
		"Invalid Input Error: Could not parse string \"two\" according to format specifier \"%Y\" (input: /a)\ntwo\n^\nError: Expected a number",
	},
	{
		`the Python function f of f.py failed in /tmp/a.txt at offset 0: ValueError: invalid literal for int() with base 10: 'one'; the record begins "one"`,
		`the Python function f of f.py failed in /tmp/b/c.txt at offset 7812: ValueError: invalid literal for int() with base 10: "it's"; the record begins "it's"`,
		`the Python function f of f.py failed in /tmp/b/c.txt at offset 78: ValueError: invalid literal for int() with base 10: b'\xff!'; the record begins "{\"k\": \"x\"}"`,
	},
	{
		`the Python function f of f.py failed in /tmp/a.txt at offset 0: KeyError: 'one'; the record begins "one"`,
		`the Python function f of f.py failed in /tmp/a.txt at offset 4: KeyError: 'two'; the record begins "two"`,
	},
	{`the command "grep nothing" exited with status 1 (input: /tmp/a.txt)`, `the command "grep nothing" exited with status 1 (input: /tmp/b.txt)`},
	{`the command "grep nothing" exited with status 2 (input: /tmp/a.txt)`},
	{
		`the command "grep x f" exited with status 2: grep: /data/1/f: No such file or directory`,
		`the command "grep x f" exited with status 2: grep: /data/2/f: No such file or directory`,
	},
	{
		`the command "jq .a.b" exited with status 4: parse error: Invalid numeric literal at line 2, column 0`,
		`the command "jq .a.b" exited with status 4: parse error: Invalid numeric literal at line 17, column 31`,
	},
	{
		`the command "./get" exited with status 7: curl: (7) Failed to connect to 127.0.0.1 port 80 after 0 ms: Couldn't connect to server`,
		`the command "./get" exited with status 7: curl: (7) Failed to connect to 10.1.2.3 port 8080 after 130 ms: Couldn't connect to server`,
	},
	{
		`the command "./put" exited with status 1: can't find order 550e8400-e29b-41d4-a716-446655440000, and won't try 'it' again`,
		`the command "./put" exited with status 1: can't find order 0b1e9c3a-77aa-4c55-bf01-9de0c0ffee12, and won't try 'that' again`,
	},
	{`the command "kill" was killed by SIGKILL (input: /tmp/a.txt)`},
	{`the command "kill" was killed by SIGSEGV (input: /tmp/a.txt)`},
	{"the batch ran longer than the 1s that the job allows", "the batch ran longer than the 30s that the job allows"},
	{"runtime error: index out of range [5] with length 3", "runtime error: index out of range [1] with length 0"},
	{`strconv.ParseInt: parsing "lots": invalid syntax`, `strconv.ParseInt: parsing "\"": invalid syntax`},
}

func TestFailureFingerprint_GroupsSimilarMessages(t *testing.T) {
	groups := map[string]int{}
	for i, messages := range failureGroups {
		first := FailureFingerprint(failureFromMessage(messages[0]))
		for _, message := range messages {
			if got := FailureFingerprint(failureFromMessage(message)); got != first {
				t.Errorf("got the fingerprint\n%q, want\n%q", got, first)
			}
		}
		if other, known := groups[first]; known {
			t.Errorf("different failures share a fingerprint:\n%q\n%q", messages[0], failureGroups[other][0])
		}
		groups[first] = i
	}
}

func TestFailureFingerprint_HasBoundedLength(t *testing.T) {
	if n := len(FailureFingerprint(&pb.Failure{Message: strings.Repeat("a word ", 1000)})); n > maxFingerprintBytes {
		t.Errorf("got %d bytes, want at most %d", n, maxFingerprintBytes)
	}
}

// failureFromMessage returns a failure with the input that its message names.
func failureFromMessage(message string) *pb.Failure {
	_, rest, _ := strings.Cut(message, "(input: ")
	input, _, _ := strings.Cut(rest, ")")
	return &pb.Failure{Message: message, Input: input}
}
