{{/* Templates that build and validate the engine's command. files/engines.json is generated from the client. */}}

{{/* Not empty if the release runs an engine. A release with server.drives needs no engine of its own. */}}
{{- define "akv.engine.deployed" -}}
{{- $engine := .Values.engine }}
{{- if and $engine.enabled (or $engine.image $engine.model (not .Values.server.drives)) }}true{{ end }}
{{- end }}

{{/* "vllm" or "sglang" if the name of engine.image contains that word, and otherwise empty. */}}
{{- define "akv.engine.ofImage" -}}
{{ .Values.engine.image | default "" | base | splitList ":" | first | regexFind "sglang|vllm" }}
{{- end }}

{{/* The engine's command without akv-run, as a JSON list. Empty for a patch that does not change the command. */}}
{{- define "akv.engine.plainCommand" -}}
{{- $engine := .Values.engine }}
{{- $command := $engine.command | default list }}
{{- if and (include "akv.engine.deployed" .) (not $command) }}
{{- $model := required "set engine.model, or engine.command" $engine.model }}
{{- $port := printf "--port=%d" (int $engine.port) }}
{{- if eq (include "akv.engine.ofImage" .) "sglang" }}
{{- $command = list "sglang" "serve" (print "--model-path=" $model) "--host=0.0.0.0" $port }}
{{- else }}
{{- $command = list "vllm" "serve" $model "--host=0.0.0.0" $port }}
{{- end }}
{{- end }}
{{- include "akv.words" $command }}
{{- end }}

{{/* akv.engine.plainCommand and engine.args, joined by spaces. */}}
{{- define "akv.engine.commandLine" -}}
{{- with include "akv.engine.plainCommand" . | fromJsonArray }}
{{- include "akv.words" $.Values.engine.args | fromJsonArray | concat . | join " " }}
{{- end }}
{{- end }}

{{/*
The name of the engine that the command starts. Empty if akv-run would not recognize the command, for example
because it is a wrapper script.
*/}}
{{- define "akv.engine.attached" -}}
{{- range $name, $facts := .Files.Get "files/engines.json" | fromJson }}
{{- if regexMatch $facts.command (include "akv.engine.commandLine" $) }}
{{- $name }}
{{- end }}
{{- end }}
{{- end }}

{{/* The launcher and its options, which precede the engine's own command, as a JSON list. */}}
{{- define "akv.engine.launcher" -}}
{{- $words := ternary (list "/opt/akv/python/akv-run") (list "python3" "-m" "akv_client.attach") .Values.engine.injectClient }}
{{- range $name, $value := .Values.engine.connector }}
{{- $words = concat $words (list "--option" (print $name "=" (include "akv.word" $value))) }}
{{- end }}
{{- toJson $words }}
{{- end }}

{{/* The container's command, as a JSON list. */}}
{{- define "akv.engine.command" -}}
{{- include "akv.engine.validateRelease" . }}
{{- include "akv.engine.validateConnector" . }}
{{- $command := include "akv.engine.plainCommand" . | fromJsonArray }}
{{- if include "akv.engine.attached" . }}
{{- include "akv.engine.validateFlags" . }}
{{- $command = concat (include "akv.engine.launcher" . | fromJsonArray) $command }}
{{- end }}
{{- toJson $command }}
{{- end }}

{{/*
Fails if akv's client does not support the engine's release, because every new pod would then fail to start. The
check covers only the engines' official images and their mirrors, whose tags are release numbers. It also requires
the client of this chart's release, because another client may support other engine releases.
*/}}
{{- define "akv.engine.validateRelease" -}}
{{- $engine := .Values.engine }}
{{- $reference := $engine.image | default "" | splitList "@" | first }}
{{- $official := regexMatch `^(sglang|vllm|vllm-(openai|cpu|tpu)[a-z0-9-]*):` (base $reference) }}
{{- /* The tags of LMCache's engine images are LMCache releases, not engine releases. */}}
{{- $official = and $official (ne (base (dir $reference)) "lmcache") }}
{{- $release := splitList ":" $reference | last | trimPrefix "v" | regexFind `^[0-9]+\.[0-9]+\.[0-9][0-9a-z.]*` }}
{{- if and $official $release $engine.injectClient (not $engine.clientImage) }}
{{- $name := include "akv.engine.ofImage" . }}
{{- $facts := get (.Files.Get "files/engines.json" | fromJson) $name }}
{{- $override := printf "%s==%s" $name $release }}
{{- $accepted := regexMatch $facts.releasePattern $release }}
{{- /* The variable names the version that the engine reports, which may be unnumbered despite the image's tag. */}}
{{- $overrides := printf `^%s==(%s(\+.*)?|%s)$` $name (regexQuoteMeta $release) $facts.unnumberedPattern }}
{{- range $engine.env }}
{{- if and (eq .name $facts.overrideVariable) (or .valueFrom (regexMatch $overrides (toString .value))) }}
{{- $accepted = true }}
{{- end }}
{{- end }}
{{- if not $accepted }}
{{- $fix := "change the tag, or set engine.clientImage to a release of akv that supports it" }}
{{- /* The override cannot help an older release, which lacks interfaces that akv needs. */}}
{{- if semverCompare (print ">" $facts.newestRelease) (regexFind `^[0-9]+\.[0-9]+\.[0-9]+` $release) }}
{{- $fix = printf "%s, or add %s=%s to engine.env at the risk of wrong output" $fix $facts.overrideVariable $override }}
{{- end }}
{{- fail (printf "engine.image is %s %s, but akv supports %s; %s" $facts.title $release $facts.releases $fix) }}
{{- end }}
{{- end }}
{{- end }}

{{- define "akv.engine.validateFlags" -}}
{{- $name := include "akv.engine.attached" . }}
{{- $facts := get (.Files.Get "files/engines.json" | fromJson) $name }}
{{- $line := include "akv.engine.commandLine" . }}
{{- $conflicts := $facts.conflicts }}
{{- if not (contains (print "akv_client." $name) $line) }}
{{- $conflicts = concat $conflicts $facts.replaced }}
{{- else if .Values.engine.connector }}
{{- fail "engine.args or engine.command has akv's flag already; remove it, or move engine.connector into it" }}
{{- end }}
{{- range $conflicts }}
{{- if regexMatch .pattern $line }}
{{- fail (printf "%s in engine.args or engine.command conflicts with akv; %s" .flag .fix) }}
{{- end }}
{{- end }}
{{- /* If --port is repeated, the engine uses the last value. */}}
{{- $port := regexFindAll ` --port[= ][0-9]+` $line -1 | last | default "" | regexFind `[0-9]+` }}
{{- if and (include "akv.engine.deployed" .) $port (ne (atoi $port) (int .Values.engine.port)) }}
{{- fail (printf "the engine would listen on %s, but its Service and probes use engine.port; set engine.port=%s" $port $port) }}
{{- end }}
{{- end }}

{{/*
Checks the connector options against each other and against the selected engine. values.schema.json checks only
each option in isolation, and accepts the options of both engines.
*/}}
{{- define "akv.engine.validateConnector" -}}
{{- $engine := .Values.engine }}
{{- $options := $engine.connector | default dict }}
{{- with include "akv.engine.attached" . }}
{{- $facts := get ($.Files.Get "files/engines.json" | fromJson) . }}
{{- range keys $options }}
{{- if not (has . $facts.options) }}
{{- fail (printf "engine.connector.%s does not apply to %s, whose options are %s" . $facts.title (join ", " $facts.options)) }}
{{- end }}
{{- end }}
{{- else }}
{{- if and $options $engine.command }}
{{- fail "engine.connector has no effect unless engine.command is `vllm serve` or `sglang serve`; in a script, start the engine with /opt/akv/python/akv-run --option NAME=VALUE" }}
{{- end }}
{{- end }}
{{- if and $options.port $options.socket }}
{{- fail "engine.connector has both port and socket; remove one" }}
{{- end }}
{{- if and $options.port (ne (int $options.port) (int .Values.gateway.config.port)) }}
{{- fail "engine.connector.port is not the gateway's port; remove it, or set gateway.config.port to it" }}
{{- end }}
{{- end }}
