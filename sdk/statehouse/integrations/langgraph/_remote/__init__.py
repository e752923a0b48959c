"""The saver and the store that the gateway runs for LangGraph.js."""
