package jobspec

import (
	"errors"
	"path/filepath"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
)

// Errors of SplitCommand.
var (
	errOpenQuote  = errors.New("the command has a quote that is never closed")
	errLastEscape = errors.New("the command ends in a backslash, which escapes nothing")
	errNoCommand  = errors.New("the command is empty")
)

// HasShell reports whether a command with these options is a shell script.
func HasShell(o *pb.CommandOptions) bool { return o.GetShell() != pb.Shell_SHELL_UNSPECIFIED }

var scriptExtensions = strings.Fields(".py .so .sh .bash .zsh .awk .sed .jq .pl .rb .js .mjs .ts .r .jl .lua .php .jar .go .sql")

// IsScript reports whether a path has the extension of source code. Callers use it to tell a command's scripts
// from other files in the command line, which may be outputs.
func IsScript(path string) bool {
	return slices.Contains(scriptExtensions, strings.ToLower(filepath.Ext(path)))
}

// CommandArgv returns the program and the arguments that run a command. With a shell, the command is the
// last argument, and the error is nil.
func CommandArgv(line string, o *pb.CommandOptions) ([]string, error) {
	switch o.GetShell() {
	case pb.Shell_SHELL_UNSPECIFIED:
		return SplitCommand(line)
	case pb.Shell_SHELL_BASH: // --norc keeps bash from reading ~/.bashrc, as it would under sshd
		return []string{"bash", "--norc", "-o", "pipefail", "-c", line}, nil
	}
	return []string{"/bin/sh", "-c", line}, nil
}

// SplitCommand splits a command line into words by the shell's quoting rules, without
// expansions or comments. Whitespace separates words. Inside '…', every byte is literal.
// Inside "…", a backslash escapes `"`, `\`, `$`, a backquote and a newline. Elsewhere it
// escapes any byte.
func SplitCommand(line string) ([]string, error) {
	var s splitter
	for i := 0; i < len(line); i++ {
		s.take(line[i])
	}
	switch {
	case s.quote != 0:
		return nil, errOpenQuote
	case s.escaped:
		return nil, errLastEscape
	}
	s.end()
	if len(s.words) == 0 {
		return nil, errNoCommand
	}
	return s.words, nil
}

// splitter is the state of SplitCommand.
type splitter struct {
	words   []string
	word    []byte
	inWord  bool // a word has begun, though it may be empty
	quote   byte // the quote that is open; 0 for none
	escaped bool // the previous byte was an escaping backslash
}

func (s *splitter) take(c byte) {
	switch {
	case s.escaped:
		s.unescape(c)
	case c == '\\' && s.quote != '\'':
		s.escaped = true
	case s.quote != 0:
		s.quoted(c)
	case c == '\'' || c == '"':
		s.quote = c
		s.inWord = true
	case strings.IndexByte(" \t\r\n", c) >= 0:
		s.end()
	default:
		s.add(c)
	}
}

func (s *splitter) unescape(c byte) {
	s.escaped = false
	if c == '\n' {
		return // a line continuation
	}
	if s.quote == '"' && strings.IndexByte("\"\\$`", c) < 0 {
		s.add('\\')
	}
	s.add(c)
}

func (s *splitter) quoted(c byte) {
	if c == s.quote {
		s.quote = 0
		return
	}
	s.add(c)
}

func (s *splitter) add(c byte) {
	s.word = append(s.word, c)
	s.inWord = true
}

func (s *splitter) end() {
	if s.inWord {
		s.words = append(s.words, string(s.word))
	}
	s.word = s.word[:0]
	s.inWord = false
}
