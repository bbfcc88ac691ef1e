"""The sandbox in which `EVAL` runs Lua 5.1 scripts. Importing it loads the interpreter, so do that at the first script.

`sandbox.py` owns the interpreter. What a script sees is written in Lua: `limits.lua` enforces the caps, `run.lua`
compiles and runs, `resp.lua` converts values, `chunks.lua` handles long strings, and the rest are the libraries.
The patterns, `cjson` and `cmsgpack` are written in Lua, so that the node can interrupt them.
"""

from retinue.server.resp.lua.sandbox import Sandbox, ScriptAborted, flags_of

__all__ = ["Sandbox", "ScriptAborted", "flags_of"]
