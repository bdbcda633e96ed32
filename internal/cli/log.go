package cli

import (
	"io"
	"log/slog"
)

// logName is the flag that sets the log level.
const logName = "log"

// The values of --log and --log-format.
var (
	logLevels  = []string{"debug", "info", "warn", "error"}
	logFormats = []string{"text", "json"}
)

// setLevel applies --log, or the command's default level.
func (a *app) setLevel(command string) error {
	if a.logLevel != "" {
		return a.level.UnmarshalText([]byte(a.logLevel))
	}
	a.level = defaultLevel(command)
	return nil
}

// defaultLevel returns a command's log level without --log.
func defaultLevel(command string) slog.Level {
	if command == coordinatorName || command == workerName {
		return slog.LevelInfo
	}
	return slog.LevelWarn
}

// logger returns a logger with the level of --log and the format of --log-format.
func (a *app) logger(to io.Writer) *slog.Logger {
	options := &slog.HandlerOptions{Level: a.level}
	if a.logFormat == "json" {
		return slog.New(slog.NewJSONHandler(to, options))
	}
	return slog.New(slog.NewTextHandler(to, options))
}
