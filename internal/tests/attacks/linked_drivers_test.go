package attacks

import _ "github.com/millrace/millrace/worker/drivers/all" // hostile jobs use every connector, and would otherwise wait for it
